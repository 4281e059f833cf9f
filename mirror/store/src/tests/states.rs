//! Downloads whose pieces are checked by SHA-256 states.

use super::*;

/// Writes the pieces of `sample` backwards.
async fn receive(partial: &PartialContent, sample: &Sample, indexes: std::ops::Range<u32>) {
    for index in indexes.rev() {
        let (states, run) = (
            partial.states().clone(),
            Arc::new(sample.runs[index as usize].clone()),
        );
        let check = move |index, piece: &[u8]| states.check(index, piece, &run, false).ok_or(());
        let written = partial
            .write(vec![(index, sample.piece(index))], check)
            .await;
        assert_eq!(written.unwrap().held, [index]);
    }
}

fn learn(partial: &PartialContent, sample: &Sample) {
    for run in sample.map().states {
        partial.states().learn(run, |_| true);
    }
}

#[tokio::test]
async fn early_late_and_wrong_states_all_end_with_the_right_map() {
    let (sample, other) = (Sample::new(LARGE, 1), Sample::new(LARGE, 2));
    for (states, with_states) in [(&sample, MANY), (&sample, 5), (&other, MANY)] {
        let fixture = fixture(1 << 30);
        let partial = fixture.store.begin(&sample.digest, LARGE).await.unwrap();
        receive(&partial, &sample, with_states..MANY).await;
        learn(&partial, states);
        receive(&partial, &sample, 0..with_states).await;
        partial.verify().await.unwrap();
        partial.store_piece_map(&sample.runs);
        let content = partial.commit().await.unwrap();
        assert_eq!(read(&content).await, sample.content);
        assert_eq!(fixture.store.piece_map(&sample.digest), Some(sample.map()));
    }
}

#[tokio::test]
async fn the_states_of_a_second_copy_do_not_prove_the_piece_on_disk() {
    let (sample, other) = (Sample::new(LARGE, 1), Sample::new(LARGE, 2));
    let fixture = fixture(1 << 30);
    let partial = fixture.store.begin(&sample.digest, LARGE).await.unwrap();
    learn(&partial, &sample);
    receive(&partial, &other, 9..10).await;
    receive(&partial, &sample, 0..MANY).await;
    assert!(matches!(
        partial.commit().await,
        Err(StoreError::Mismatch(_))
    ));
}
