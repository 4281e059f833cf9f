//! Lists of images, models and files as people write them, for the command line and the console.

use darner_proto::file::{FileUrl, without_secrets};
use darner_proto::oci::{ImageName, is_file_url};

/// What spreadsheets, JSON, YAML and word processors put around a name.
const AROUND: [char; 13] = [
    ',', ';', '"', '\'', '`', '“', '”', '‘', '’', '\u{feff}', '\u{200b}', '\u{1a}', '•',
];
/// Titles of a column, or keys of a YAML list. They would pass for images of Docker Hub.
const TITLES: [&str; 7] = [
    "image",
    "images",
    "name",
    "model",
    "models",
    "repository",
    "url",
];

/// # Errors
/// The line with a word that is no name, and why.
pub fn parse(text: &str) -> Result<Vec<String>, String> {
    let text = match serde_json::from_str::<Vec<String>>(text) {
        Ok(names) => names.join("\n"),
        Err(_) => text.replace("\r\n", "\n"),
    };
    let mut names = Vec::new();
    for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
        let words = words(line);
        for word in &words {
            check(word, words.len())
                .map_err(|why| format!("line {number}: {:?}: {why}", without_secrets(word)))?;
        }
        names.extend(words.into_iter().map(str::to_owned));
    }
    if names.is_empty() {
        Err("has no names: write one on each line".to_owned())
    } else {
        Ok(names)
    }
}

/// The names in a line, without bullet, title and comment.
fn words(line: &str) -> Vec<&str> {
    // The fence of a Markdown block, and Excel's hint at the separator.
    if line.trim_start().starts_with("```") || line.starts_with("sep=") {
        return Vec::new();
    }
    // A list of YAML in one line, perhaps after its key.
    let uncommented = line.split(" #").next().unwrap_or(line).trim_end();
    let in_brackets = uncommented
        .strip_suffix(']')
        .and_then(|list| list.split_once('['));
    let line = match in_brackets {
        Some((key, list)) if !key.contains('/') => list,
        _ => line,
    };
    let words = line.split_whitespace().flat_map(|word| {
        // A URL may contain separators.
        let is_url = is_file_url(word.trim_matches(AROUND));
        word.split(move |letter| !is_url && matches!(letter, ',' | ';'))
    });
    let is_lead = |word: &&str| {
        let title = word.trim_end_matches(':').to_ascii_lowercase();
        matches!(*word, "-" | "*" | "---") || TITLES.contains(&title.as_str())
    };
    let words = words
        .map(|word| word.trim_matches(AROUND))
        .filter(|word| !word.is_empty());
    words
        .skip_while(is_lead)
        .take_while(|word| !word.starts_with('#'))
        .collect()
}

fn check(word: &str, in_line: usize) -> Result<(), String> {
    // Any word is a valid name, also a tag in a column of its own.
    if in_line > 1 && !word.contains([':', '/']) {
        return Err(
            "is ambiguous: write one name on each line, as NAME:TAG, and # before other text"
                .to_owned(),
        );
    }
    let parsed = if is_file_url(word) {
        word.parse::<FileUrl>().map(drop)
    } else {
        word.parse::<ImageName>().map(drop)
    };
    parsed.map_err(|invalid| invalid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMS: [&str; 11] = [
        "images: [debian:12, 'hf://team/model'] # base",
        "[ debian:12, hf://team/model ]",
        "```csv\nsep=;\ndebian:12\nhf://team/model\n```",
        "debian:12\nhf://team/model",
        "# base\r\n\r\n debian:12\u{a0} # stable\r\n\u{feff}hf://team/model\t\r\n\u{1a}",
        "debian:12\rhf://team/model\r",
        "Image;;\n\"debian:12\";;\n;;\n“hf://team/model”;;\n",
        "---\nimages:\n  - debian:12\n  - image: 'hf://team/model'\n",
        "[\"debian:12\", \"hf://team/model\"]",
        "debian:12 hf://team/model",
        "debian:12, hf://team/model",
    ];

    #[test]
    fn every_form_of_a_list_gives_the_same_names() {
        for text in FORMS {
            assert_eq!(
                parse(text).unwrap(),
                ["debian:12", "hf://team/model"],
                "{text:?}"
            );
        }
        let url = "https://files.test/a,b?c=d;e";
        assert_eq!(parse(&format!("{url},\nnginx")).unwrap(), [url, "nginx"]);
    }

    #[test]
    fn errors_name_the_line_and_no_signature() {
        for (text, error) in [
            ("a\r\nteam/app,12", "line 2: \"12\": is ambiguous"),
            ("our base images\na", "line 1: \"our\": is ambiguous"),
            ("\n\nr.test/App", "line 3: \"r.test/App\""),
            ("ftp://f.test/a?secret", "line 1: \"ftp://f.test/a\":"),
            ("# nothing\n", "has no names"),
        ] {
            let found = parse(text).unwrap_err();
            assert!(found.starts_with(error), "{found}");
        }
    }

    #[test]
    fn mutated_lists_give_only_valid_names() {
        darner_mutate::each_text("name-lists", &FORMS, |text| {
            for name in parse(text).unwrap_or_default() {
                assert!(!name.contains(char::is_whitespace) && check(&name, 1).is_ok());
            }
        });
    }
}
