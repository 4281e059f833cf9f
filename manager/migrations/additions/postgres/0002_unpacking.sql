-- Version 0.5.0 names the columns that it writes, so it goes on working with these.
-- `unpacking` is 'fast', 'containerd', 'abandoned', 'starved', or else empty.
ALTER TABLE pod_wait ADD COLUMN unpacking TEXT NOT NULL DEFAULT '';
ALTER TABLE pod_wait ADD COLUMN pulled_bytes BIGINT NOT NULL DEFAULT 0;
