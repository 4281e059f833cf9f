//! Stable sorts that share one copy of the algorithm.
//!
//! The standard library's sorts are compiled again for each call, at about 10 KB each. These sort
//! positions through a `dyn Fn`, and then move the items.

use std::cmp::Ordering;

pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let order = order(items.len(), &|a, b| compare(&items[a], &items[b]));
    rearrange(order, &mut |a, b| items.swap(a, b));
}

pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    by(items, |a, b| key(a).cmp(&key(b)));
}

/// Computes each key only once.
pub fn by_cached_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    let keys: Vec<K> = items.iter().map(key).collect();
    let order = order(keys.len(), &|a, b| keys[a].cmp(&keys[b]));
    rearrange(order, &mut |a, b| items.swap(a, b));
}

/// The items in order, each once.
pub fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    by(&mut items, T::cmp);
    items.dedup();
    items
}

/// The values of each key, in the order of the keys. Values keep their order.
pub fn groups<K: Ord, V>(pairs: impl IntoIterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut pairs = Vec::from_iter(pairs);
    by(&mut pairs, |a, b| a.0.cmp(&b.0));
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.last_mut() {
            Some((last, values)) if *last == key => values.push(value),
            _ => groups.push((key, vec![value])),
        }
    }
    groups
}

/// For each position, the position of the item that belongs there.
fn order(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order = Vec::from_iter(0..len);
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Follows each cycle of `order` once.
fn rearrange(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut at = start;
        loop {
            let from = std::mem::replace(&mut order[at], at);
            if from == start {
                break;
            }
            swap(at, from);
            at = from;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_results_are_those_of_the_standard_library(pairs in prop::collection::vec((0..8_u8, 0..8_u8), 0..64)) {
            let (mut expected, mut plain, mut cached) = (pairs.clone(), pairs.clone(), pairs.clone());
            expected.sort_by_key(|it| it.0);
            by_key(&mut plain, |it| it.0);
            by_cached_key(&mut cached, |it| it.0);
            prop_assert_eq!((&plain, &cached), (&expected, &expected));

            prop_assert_eq!(distinct(&pairs), Vec::from_iter(BTreeSet::from_iter(&pairs)));

            let mut expected = BTreeMap::<_, Vec<_>>::new();
            for (key, value) in &pairs {
                expected.entry(*key).or_default().push(*value);
            }
            prop_assert_eq!(groups(pairs), Vec::from_iter(expected));
        }
    }
}
