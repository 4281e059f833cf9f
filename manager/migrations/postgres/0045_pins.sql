-- Images and models that nodes should always have.
CREATE TABLE pin (
    name    TEXT    NOT NULL PRIMARY KEY,
    plan    TEXT    NOT NULL, -- JSON
    version BIGINT  NOT NULL, -- counts changes
    made_by TEXT    NOT NULL
);
