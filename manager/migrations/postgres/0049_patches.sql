-- Bytes that nodes rebuilt from earlier layers, and did not read upstream.
ALTER TABLE pull_total ADD COLUMN patched_bytes BIGINT NOT NULL DEFAULT 0;
