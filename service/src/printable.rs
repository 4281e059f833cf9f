//! Makes text safe for a terminal. What a registry, a hub, a file server or a node sends may
//! contain escape sequences, and line breaks that would make the rest look like a message of this
//! program.

/// `text` on one line, without control characters.
pub fn printable(text: &str) -> String {
    text.replace(is_unsafe, "\u{fffd}")
}

/// As [`printable`], for text that this program has laid out: line breaks and tabs stay.
pub fn printable_lines(text: &str) -> String {
    let is_replaced = |letter| is_unsafe(letter) && !matches!(letter, '\n' | '\t');
    text.replace(is_replaced, "\u{fffd}")
}

/// Control characters, Unicode's line separators, and its marks that reverse the direction of text.
fn is_unsafe(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_controls_a_terminal_is_replaced() {
        let text = "é\u{1b}[2J\r\u{9b}\u{202e}\n\t日";
        let shown = |text: String| text.replace('\u{fffd}', "?");
        assert_eq!(shown(printable(text)), "é?[2J?????日");
        assert_eq!(shown(printable_lines(text)), "é?[2J???\n\t日");
    }
}
