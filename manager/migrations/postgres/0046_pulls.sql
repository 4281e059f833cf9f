-- Records of pulls. Each is in a ring of a fixed size, where new records push out the oldest.
CREATE TABLE pull (
    id          BIGINT  NOT NULL,
    node        TEXT    NOT NULL,
    ring        TEXT    NOT NULL,
    ring_offset BIGINT  NOT NULL, -- the ring's `written` before this record
    reported_ms BIGINT  NOT NULL,
    name        TEXT    NOT NULL, -- in lower case, for filters
    private     BIGINT  NOT NULL,
    outcome     TEXT    NOT NULL,
    started_ms  BIGINT  NOT NULL,
    duration_ms BIGINT  NOT NULL,
    bytes       BIGINT  NOT NULL,
    record      BYTEA   NOT NULL, -- PullRecord of pulls.proto
    PRIMARY KEY (id, node)
);
CREATE INDEX pull_by_ring ON pull (ring, ring_offset);
CREATE INDEX pull_by_start ON pull (started_ms, id);

CREATE TABLE pull_ring (
    ring    TEXT    NOT NULL PRIMARY KEY,
    written BIGINT  NOT NULL -- bytes, ever
);
INSERT INTO pull_ring VALUES ('running', 0), ('served', 0), ('unserved', 0), ('checked', 0);

-- The last report that was counted, for each process of a node.
CREATE TABLE pull_reporter (
    reporter    TEXT    NOT NULL PRIMARY KEY, -- role:id:run
    sequence    BIGINT  NOT NULL,
    reported_ms BIGINT  NOT NULL
);

-- Sums over all nodes, for each hour and each day.
CREATE TABLE pull_total (
    kind             TEXT    NOT NULL, -- 'traffic', or why pulls bypassed the mirror
    hours            BIGINT  NOT NULL, -- 1 or 24
    first_hour       BIGINT  NOT NULL, -- Unix time in hours
    name             TEXT    NOT NULL, -- the repository, or the bypassed registry; empty for all others
    private          BIGINT  NOT NULL,
    pulls            BIGINT  NOT NULL,
    served_bytes     BIGINT  NOT NULL,
    upstream_bytes   BIGINT  NOT NULL,
    cross_zone_bytes BIGINT  NOT NULL,
    PRIMARY KEY (kind, hours, first_hour, name)
);

CREATE TABLE node_disk (
    member      TEXT    NOT NULL PRIMARY KEY, -- role:id
    reported_ms BIGINT  NOT NULL,
    content     BYTEA   NOT NULL -- DiskUsage of pulls.proto
);
CREATE INDEX node_disk_by_age ON node_disk (reported_ms);
