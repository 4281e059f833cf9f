-- The repositories that a node has found private. Viewers do not see one while private_ms is the later time.
CREATE TABLE repository_privacy (
    name       TEXT    NOT NULL PRIMARY KEY,
    private_ms INTEGER NOT NULL, -- when a node last found it private
    public_ms  INTEGER NOT NULL  -- when an anonymous request last succeeded, or 0
) STRICT, WITHOUT ROWID;
-- For earlier times, the totals of traffic tell to the hour.
INSERT INTO repository_privacy
SELECT name, MAX(first_hour * private) * 3600000, MAX(first_hour * (1 - private)) * 3600000
FROM pull_total WHERE kind = 'traffic' AND name <> '' GROUP BY name HAVING MAX(private) = 1;
