-- How long a pod waited for the image of a pull.
CREATE TABLE pod_wait (
    id          BIGINT  NOT NULL, -- the pull's
    node        TEXT    NOT NULL,
    ready_at_ms BIGINT  NOT NULL,
    repository  TEXT    NOT NULL,
    digest      TEXT    NOT NULL, -- empty if the mirror has not seen the manifest
    is_private  BIGINT  NOT NULL,
    lacked      TEXT    NOT NULL, -- 'fast_unpack', 'startup_taint', or else 'pre_pull'
    namespace   TEXT    NOT NULL,
    pod         TEXT    NOT NULL,
    ready_ms    BIGINT  NOT NULL,
    queued_ms   BIGINT  NOT NULL,
    download_ms BIGINT  NOT NULL, -- -1 unless the mirror served the whole pull
    PRIMARY KEY (id, node)
);
CREATE INDEX pod_wait_by_time ON pod_wait (ready_at_ms);
CREATE INDEX pod_wait_by_repository ON pod_wait (repository, ready_at_ms);
