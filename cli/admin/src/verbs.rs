//! The verbs that list items.

use darner_cli_client::output::say;

pub const LIST_VERBS: [&str; 2] = ["list", "ls"];

/// For `darner images NAME` and `darner pulls NAME`, where a user may have meant the name as a
/// verb.
pub(crate) fn note_if_filter_is_verb(noun: &str, filter: Option<&str>) {
    if let Some(verb) = filter.filter(|it| LIST_VERBS.contains(it)) {
        say(format_args!(
            "note: {verb:?} is a filter here, for names that contain it; `darner {noun}` lists all"
        ));
    }
}
