-- Mirrors and seeds that are no members any more, with their last row of the table host.
CREATE TABLE departure (
    id           TEXT    NOT NULL PRIMARY KEY,
    role         TEXT    NOT NULL,
    address      TEXT    NOT NULL,
    labels       TEXT    NOT NULL,
    signing_key  BYTEA,
    upload_slots BIGINT  NOT NULL,
    last_seen    BIGINT  NOT NULL,
    since        BIGINT  NOT NULL, -- unix time in ms from which the node is down, or at which it left
    has_left     BIGINT  NOT NULL  -- 1 if it has left for good
);
