//! Writes a name of the hub as one component of a repository's name.
//!
//! The name is written in lower case. `--` and a bit mask of its capitals follow, if it has any:
//! `Llama-3` is `llama-3--1`. If a repository's name cannot have its punctuation, that is spelled
//! with `z`, and the mask begins with `0`: `A_-_b` is `azuzhzub--01`.

use crate::name::RepositoryName;

/// Separates a name from the hexadecimal bit mask of its capital letters.
const CAPITALS: &str = "--";
/// Stands for a slash in a revision.
pub(super) const SLASH: &str = "__";
/// The hub's own limit.
const MAX_NAME: usize = 96;
/// Bytes, and the letter that follows `z` for them. Other bytes are `z` and two hexadecimal digits.
const SPELLINGS: [(u8, u8); 4] = [(b'z', b'z'), (b'-', b'h'), (b'_', b'u'), (b'.', b'p')];

/// The name of an account or a repository; `None` if the hub has no such names.
pub(super) fn name(text: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let text = text.bytes().all(is_allowed).then_some(text)?;
    plain(text).or_else(|| spelled(text))
}

/// A branch, tag or commit; `None` if git has no such names, or if it would read as
/// percent-encoded.
pub(super) fn revision(text: &str) -> Option<String> {
    let is_allowed = |byte: u8| !byte.is_ascii_control() && !b" ~^:?*[\\%".contains(&byte);
    let text = text.bytes().all(is_allowed).then_some(text)?;
    let plain = plain(&text.replace('/', SLASH)).filter(|_| !text.contains(SLASH));
    plain.or_else(|| spelled(text))
}

/// The inverse of [`name`].
pub(super) fn name_of(component: &str) -> Option<String> {
    let Some((lowercase, mask)) = component.split_once(CAPITALS) else {
        return Some(component.to_owned());
    };
    let mut bytes = if mask.starts_with('0') {
        unspelled(lowercase)?
    } else {
        lowercase.into()
    };
    let bits = u128::from_str_radix(mask, 16).ok()?;
    for (index, byte) in bytes.iter_mut().enumerate().take(MAX_NAME) {
        if bits >> index & 1 == 1 {
            byte.make_ascii_uppercase();
        }
    }
    String::from_utf8(bytes).ok()
}

/// The inverse of [`revision`].
pub(super) fn revision_of(component: &str) -> Option<String> {
    let text = name_of(component)?;
    // A spelled component has no underscore, so those of its text stand for themselves.
    Some(if component.contains(SLASH) {
        text.replace(SLASH, "/")
    } else {
        text
    })
}

/// The text of a component, or of a pattern for one, in lower case.
pub(super) fn lowercase(component: &str) -> String {
    match name_of(component) {
        Some(text) => text.to_ascii_lowercase().replace('/', SLASH),
        None => component.split(CAPITALS).take(1).collect(),
    }
}

fn plain(text: &str) -> Option<String> {
    let lowercase = text.to_ascii_lowercase();
    if text.contains(CAPITALS) || lowercase.parse::<RepositoryName>().is_err() {
        return None;
    }
    Some(match capitals(text)? {
        0 => lowercase,
        bits => format!("{lowercase}{CAPITALS}{bits:x}"),
    })
}

fn spelled(text: &str) -> Option<String> {
    // In a URL, dots could lead out of the repository.
    if text.is_empty() || text.starts_with('.') || text.contains("..") {
        return None;
    }
    let bits = capitals(text)?;
    let mut letters = String::new();
    for byte in text.to_ascii_lowercase().bytes() {
        match SPELLINGS.iter().find(|(of, _)| *of == byte) {
            Some((_, letter)) => letters.extend(['z', char::from(*letter)]),
            None if byte.is_ascii_alphanumeric() => letters.push(char::from(byte)),
            None => letters.push_str(&format!("z{byte:02x}")),
        }
    }
    Some(format!("{letters}{CAPITALS}0{bits:x}"))
}

fn unspelled(letters: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (mut letters, mut bytes) = (letters.bytes(), Vec::new());
    while let Some(letter) = letters.next() {
        if letter != b'z' {
            bytes.push(letter);
            continue;
        }
        let next = letters.next()?;
        bytes.push(match SPELLINGS.iter().find(|(_, letter)| *letter == next) {
            Some((byte, _)) => *byte,
            None => u8::try_from(digit(next)? * 16 + digit(letters.next()?)?).ok()?,
        });
    }
    Some(bytes)
}

fn capitals(text: &str) -> Option<u128> {
    let capitals = text.bytes().enumerate();
    let capitals = capitals.filter(|(_, byte)| byte.is_ascii_uppercase());
    (text.len() <= MAX_NAME).then(|| capitals.fold(0, |bits, (index, _)| bits | 1 << index))
}
