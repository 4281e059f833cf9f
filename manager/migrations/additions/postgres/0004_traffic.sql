-- The last week's traffic of each registry by the hour, and of each node by the day.
CREATE TABLE traffic_total (
    kind              TEXT    NOT NULL, -- 'registry' or 'node'
    first_hour        BIGINT  NOT NULL, -- Unix time in hours
    name              TEXT    NOT NULL, -- role:id for a node; empty for what belongs to no listed registry
    served_store      BIGINT  NOT NULL,
    served_peer       BIGINT  NOT NULL,
    served_seed       BIGINT  NOT NULL,
    served_upstream   BIGINT  NOT NULL,
    upstream_bytes    BIGINT  NOT NULL,
    preheat_upstream  BIGINT  NOT NULL, -- a part of upstream_bytes
    uploaded_bytes    BIGINT  NOT NULL,
    requests          BIGINT  NOT NULL,
    errors            BIGINT  NOT NULL,
    upstream_requests BIGINT  NOT NULL,
    upstream_errors   BIGINT  NOT NULL,
    PRIMARY KEY (kind, first_hour, name)
);

-- One row: when traffic_total began to count.
CREATE TABLE traffic_start (since_ms BIGINT NOT NULL PRIMARY KEY);
INSERT INTO traffic_start VALUES (CAST(FLOOR(EXTRACT(EPOCH FROM now())) AS BIGINT) * 1000);

-- The interrupted pulls whose bytes the manager has added to the totals.
CREATE TABLE interrupted_pull (
    id     BIGINT  NOT NULL,
    node   TEXT    NOT NULL,
    record BYTEA   NOT NULL, -- as it was counted
    PRIMARY KEY (id, node)
);
-- Earlier pulls are left out, since traffic_total lacks their downloads.
INSERT INTO interrupted_pull SELECT id, node, CAST('' AS BYTEA) FROM pull WHERE ring = 'running';
