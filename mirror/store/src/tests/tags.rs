//! The times of tags.

use super::*;

fn name() -> (Repository, Tag) {
    let repository = Repository {
        registry: "r.test".parse().unwrap(),
        name: "app".parse().unwrap(),
    };
    (repository, "v1".parse().unwrap())
}

#[tokio::test]
async fn a_record_from_the_future_ranks_last() {
    let (fixture, (repository, tag)) = (fixture(MIB), name());
    for (ahead_ms, is_demoted) in [(10_000, false), (3_600_000, true)] {
        let record = TagRecord {
            digest: Digest::sha256(b"a"),
            checked_ms: now_ms() + ahead_ms,
        };
        fixture.store.set_tag(&repository, &tag, &record).unwrap();
        let read = fixture.store.tag(&repository, &tag).unwrap();
        assert_eq!(
            (read.digest, read.checked_ms < now_ms()),
            (record.digest, is_demoted)
        );
    }
}
