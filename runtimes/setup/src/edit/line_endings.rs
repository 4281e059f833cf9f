//! Byte-order marks and line ends. Editors work on text without a mark and with LF; saving keeps
//! the bytes before and after their changes.

const MARK: char = '\u{feff}';
const CRLF: &str = "\r\n";

pub(crate) fn without_mark(text: &str) -> &str {
    text.strip_prefix(MARK).unwrap_or(text)
}

/// The text without byte-order mark and with LF.
pub(crate) fn plain(text: &str) -> String {
    without_mark(text).replace(CRLF, "\n")
}

/// Converts `edited`, which an editor made from [`plain`] `text`, back to the form of `text`.
/// Changed lines get the line end that most lines have.
pub(crate) fn saved_as(text: &str, edited: &str) -> String {
    let body = without_mark(text);
    let mark = &text[..text.len() - body.len()];
    let (with_crlf, all) = (body.matches(CRLF).count(), body.matches('\n').count());
    let end = if 2 * with_crlf > all { CRLF } else { "\n" };
    let old: Vec<_> = body.split_inclusive('\n').collect();
    let new: Vec<_> = edited.split_inclusive('\n').collect();
    let before = old.iter().zip(&new).take_while(is_same).count();
    let rest = old[before..].iter().rev().zip(new[before..].iter().rev());
    let after = rest.take_while(is_same).count();
    let changed = new[before..new.len() - after].concat();
    let (before, after) = (&old[..before], &old[old.len() - after..]);
    format!(
        "{mark}{}{}{}",
        before.concat(),
        changed.replace('\n', end),
        after.concat()
    )
}

/// Whether an editor left a line unchanged.
fn is_same((old, new): &(&&str, &&str)) -> bool {
    old.replace(CRLF, "\n") == **new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untouched_lines_stay_and_new_ones_end_as_the_others() {
        for (text, wanted) in [
            ("a\nb\n", "a\nnew\nb\n"),
            ("\u{feff}a\nb", "\u{feff}a\nnew\nb"),
            ("a\r\nb\r\n", "a\r\nnew\r\nb\r\n"),
            ("\u{feff}a\r\nb", "\u{feff}a\r\nnew\r\nb"),
            ("a\r\nb\n\n\n", "a\r\nnew\nb\n\n\n"),
            ("a\nb\r\n\r\n", "a\nnew\r\nb\r\n\r\n"),
        ] {
            let edited = plain(text).replacen("a\n", "a\nnew\n", 1);
            assert_eq!(saved_as(text, &edited), wanted, "{text:?}");
            assert_eq!(saved_as(text, &plain(text)), text);
        }
    }
}
