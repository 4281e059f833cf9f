-- The pulls of silent nodes that earlier versions have listed as failed keep that outcome.
UPDATE pull SET outcome = 'failed' WHERE ring = 'running' AND (id, node) IN (SELECT id, node FROM interrupted_pull);
