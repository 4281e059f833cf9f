-- The last week's traffic of each registry by the hour, and of each node by the day.
CREATE TABLE traffic_total (
    kind              TEXT    NOT NULL, -- 'registry' or 'node'
    first_hour        INTEGER NOT NULL, -- Unix time in hours
    name              TEXT    NOT NULL, -- role:id for a node; empty for what belongs to no listed registry
    served_store      INTEGER NOT NULL,
    served_peer       INTEGER NOT NULL,
    served_seed       INTEGER NOT NULL,
    served_upstream   INTEGER NOT NULL,
    upstream_bytes    INTEGER NOT NULL,
    preheat_upstream  INTEGER NOT NULL, -- a part of upstream_bytes
    uploaded_bytes    INTEGER NOT NULL,
    requests          INTEGER NOT NULL,
    errors            INTEGER NOT NULL,
    upstream_requests INTEGER NOT NULL,
    upstream_errors   INTEGER NOT NULL,
    PRIMARY KEY (kind, first_hour, name)
) STRICT, WITHOUT ROWID;

-- One row: when traffic_total began to count.
CREATE TABLE traffic_start (since_ms INTEGER NOT NULL PRIMARY KEY) STRICT;
INSERT INTO traffic_start VALUES (unixepoch() * 1000);

-- The interrupted pulls whose bytes the manager has added to the totals.
CREATE TABLE interrupted_pull (
    id     INTEGER NOT NULL,
    node   TEXT    NOT NULL,
    record BLOB    NOT NULL, -- as it was counted
    PRIMARY KEY (id, node)
) STRICT;
-- Earlier pulls are left out, since traffic_total lacks their downloads.
INSERT INTO interrupted_pull SELECT id, node, x'' FROM pull WHERE ring = 'running';
