-- The entries of the list of imported images. A change adds a row, and deletes that of the version before.
CREATE TABLE imported_image (
    id    INTEGER NOT NULL PRIMARY KEY, -- the hash of this version
    entry TEXT    NOT NULL              -- JSON
) STRICT;
