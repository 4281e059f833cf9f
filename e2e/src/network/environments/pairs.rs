//! Chooses few environments in which every two values meet.
//!
//! Some values hide others: the kind of login does not matter where no side reaches the registry.
//! So a pair counts in such an environment only if it occurs in no other. And the sides that reach
//! the registry are one more axis.

use super::{Environment, Firewall, LoginKind, NodeFiles, RegistryKind, Sides};

const AXES: usize = 10;
const MAX_VALUES: usize = 5;
const SLOTS: usize = AXES * MAX_VALUES;

/// The environments that cover all pairs together with `given`. The result is the same in every
/// run.
pub fn completing(given: &[Environment]) -> Vec<Environment> {
    let (mut is_covered, mut chosen) = (vec![false; SLOTS * SLOTS], Vec::new());
    for hides in [false, true] {
        for row in given.iter().filter(|row| hides_values(row) == hides) {
            cover(&mut is_covered, row);
        }
        let rows = all().into_iter().filter(|row| hides_values(row) == hides);
        let mut rows: Vec<_> = rows.map(|row| (row, pairs(&row))).collect();
        loop {
            rows.retain_mut(|(_, open)| {
                open.retain(|pair| !is_covered[*pair]);
                !open.is_empty()
            });
            let Some((best, _)) = rows.iter().max_by_key(|(_, open)| open.len()) else {
                break;
            };
            cover(&mut is_covered, best);
            chosen.push(*best);
        }
    }
    chosen
}

fn hides_values(row: &Environment) -> bool {
    row.reach() == Sides::Neither || row.files == NodeFiles::Cache
}

fn cover(is_covered: &mut [bool], row: &Environment) {
    for pair in pairs(row) {
        is_covered[pair] = true;
    }
}

/// A number for every two values of the environment.
fn pairs(row: &Environment) -> Vec<usize> {
    let Environment {
        proxy,
        authority,
        firewall,
        resolves,
        registry,
        login,
        is_private,
        has_seeds,
        files,
    } = *row;
    let values: [usize; AXES] = [
        proxy as usize,
        authority as usize,
        firewall as usize,
        resolves.into(),
        registry as usize,
        login as usize,
        is_private.into(),
        has_seeds.into(),
        files as usize,
        row.reach() as usize,
    ];
    assert!(values.iter().all(|value| *value < MAX_VALUES));
    let slot = |axis: usize| axis * MAX_VALUES + values[axis];
    let axes = (0..AXES).flat_map(|one| (0..one).map(move |other| (one, other)));
    axes.map(|(one, other)| slot(one) * SLOTS + slot(other))
        .collect()
}

fn all() -> Vec<Environment> {
    use {Firewall as F, LoginKind as L, NodeFiles as N, RegistryKind as R};
    let sides = [Sides::Both, Sides::Runtime, Sides::Darner, Sides::Neither];
    let firewalls = [F::Open, F::Drops, F::Refuses];
    let registries = [R::BuiltIn, R::DockerHub, R::Named, R::Unnamed, R::Internal];
    let logins = [L::Open, L::Passwords, L::Tokens, L::TokensElsewhere];
    let files = [N::Cache, N::DefaultAuthority, N::HostsFile, N::Nothing];
    let mut rows = vec![Environment::PLAIN];
    vary(&mut rows, &sides, |row| &mut row.proxy);
    vary(&mut rows, &sides, |row| &mut row.authority);
    vary(&mut rows, &firewalls, |row| &mut row.firewall);
    vary(&mut rows, &[false, true], |row| &mut row.resolves);
    vary(&mut rows, &registries, |row| &mut row.registry);
    vary(&mut rows, &logins, |row| &mut row.login);
    vary(&mut rows, &[false, true], |row| &mut row.is_private);
    vary(&mut rows, &[false, true], |row| &mut row.has_seeds);
    vary(&mut rows, &files, |row| &mut row.files);
    rows.retain(|row| !(row.is_private && row.login == L::Open));
    rows
}

/// Replaces each row with one for each of `values`.
fn vary<T: Copy>(rows: &mut Vec<Environment>, values: &[T], axis: fn(&mut Environment) -> &mut T) {
    for mut row in std::mem::take(rows) {
        for value in values {
            *axis(&mut row) = *value;
            rows.push(row);
        }
    }
}
