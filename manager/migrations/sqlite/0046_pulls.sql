-- Records of pulls. Each is in a ring of a fixed size, where new records push out the oldest.
CREATE TABLE pull (
    id          INTEGER NOT NULL,
    node        TEXT    NOT NULL,
    ring        TEXT    NOT NULL,
    ring_offset INTEGER NOT NULL, -- the ring's `written` before this record
    reported_ms INTEGER NOT NULL,
    name        TEXT    NOT NULL, -- in lower case, for filters
    private     INTEGER NOT NULL,
    outcome     TEXT    NOT NULL,
    started_ms  INTEGER NOT NULL,
    duration_ms INTEGER NOT NULL,
    bytes       INTEGER NOT NULL,
    record      BLOB    NOT NULL, -- PullRecord of pulls.proto
    PRIMARY KEY (id, node)
) STRICT;
CREATE INDEX pull_by_ring ON pull (ring, ring_offset);
CREATE INDEX pull_by_start ON pull (started_ms, id);

CREATE TABLE pull_ring (
    ring    TEXT    NOT NULL PRIMARY KEY,
    written INTEGER NOT NULL -- bytes, ever
) STRICT, WITHOUT ROWID;
INSERT INTO pull_ring VALUES ('running', 0), ('served', 0), ('unserved', 0), ('checked', 0);

-- The last report that was counted, for each process of a node.
CREATE TABLE pull_reporter (
    reporter    TEXT    NOT NULL PRIMARY KEY, -- role:id:run
    sequence    INTEGER NOT NULL,
    reported_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;

-- Sums over all nodes, for each hour and each day.
CREATE TABLE pull_total (
    kind             TEXT    NOT NULL, -- 'traffic', or why pulls bypassed the mirror
    hours            INTEGER NOT NULL, -- 1 or 24
    first_hour       INTEGER NOT NULL, -- Unix time in hours
    name             TEXT    NOT NULL, -- the repository, or the bypassed registry; empty for all others
    private          INTEGER NOT NULL,
    pulls            INTEGER NOT NULL,
    served_bytes     INTEGER NOT NULL,
    upstream_bytes   INTEGER NOT NULL,
    cross_zone_bytes INTEGER NOT NULL,
    PRIMARY KEY (kind, hours, first_hour, name)
) STRICT, WITHOUT ROWID;

CREATE TABLE node_disk (
    member      TEXT    NOT NULL PRIMARY KEY, -- role:id
    reported_ms INTEGER NOT NULL,
    content     BLOB    NOT NULL -- DiskUsage of pulls.proto
) STRICT;
CREATE INDEX node_disk_by_age ON node_disk (reported_ms);
