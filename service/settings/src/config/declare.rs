//! The vocabulary in which settings are declared.
//!
//! ```text
//! /// A client gets headers or an error within this time.
//! first_byte_timeout: Duration = time(parse::nonzero_duration).or("10s"),
//! ```
//!
//! This is a field of a struct, a key of the config file, and a row of the reference page. After
//! `=` come a method of [`SettingKey`] for the type, and methods of [`TypedKey`], of which the last
//! gives the default. Their arguments may use the earlier fields, which are `None` if they have no
//! usable value.
//!
//! A default that is no plain value is described at the end of the comment, after `Default: `. A
//! comment that begins with `Has no effect` keeps its key out of the page.

use std::any::Any;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use super::fault::SettingOrigin;
use super::read::{Section, SettingsReader};
use super::value::{SettingItem, SettingValue, SettingsTable};
use super::{DeclaredSetting, ProcessCommand, SettingKind, Sources, parse};
use crate::values::Reading;

/// Declares structs, each with a function `read` that takes a section and the parameters after the
/// struct's name. `field as key` names the key if it differs from the field.
macro_rules! settings {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident $(($($parameter:ident: $parameter_type:ty),+))? {$(
            $(#[doc = $doc:literal])*
            $field:ident $(as $key:ident)?: $type:ty = $($method:ident $arguments:tt).+,
        )+}
    )+) => {$(
        $(#[$attribute])*
        #[derive(Debug, Clone)]
        pub struct $name {
            $($(#[doc = $doc])* pub $field: $type,)+
        }

        impl $name {
            /// Reads every key, so that all faults are noted. `None` if a field has no usable
            /// value.
            pub(super) fn read(
                section: &super::read::Section<'_>,
                $($($parameter: $parameter_type),+)?
            ) -> Option<Self> {
                $(
                    let name = [$(stringify!($key),)? stringify!($field)][0];
                    let key = super::declare::SettingKey { section, name, doc: concat!($($doc),*) };
                    let $field: Option<$type> = key$(.$method $arguments)+;
                )+
                Some(Self { $($field: $field?),+ })
            }
        }
    )+};
}
pub(super) use settings;

/// Its error says what was expected.
pub(super) trait Parser<T>: Fn(&SettingItem) -> Result<T, String> {}
impl<T, F: Fn(&SettingItem) -> Result<T, String>> Parser<T> for F {}

#[derive(Clone, Copy)]
pub(super) struct SettingKey<'a> {
    pub(super) section: &'a Section<'a>,
    pub(super) name: &'static str,
    pub(super) doc: &'static str,
}

pub(super) struct TypedKey<'a, T> {
    key: SettingKey<'a>,
    kind: SettingKind,
    parse: Box<dyn Parser<Reading<T>> + 'a>,
}

impl<'a> SettingKey<'a> {
    pub(super) fn boolean(self) -> TypedKey<'a, bool> {
        self.value(SettingKind::Boolean, parse::boolean)
    }

    pub(super) fn number<T: TryFrom<u32, Error: Display> + Any>(
        self,
        range: RangeInclusive<u32>,
    ) -> TypedKey<'a, T> {
        self.value(SettingKind::Number, move |item| {
            T::try_from(parse::count(item, range.clone())?).map_err(|error| error.to_string())
        })
    }

    pub(super) fn path(self) -> TypedKey<'a, PathBuf> {
        self.value(SettingKind::Path, parse::path)
    }

    pub(super) fn time(self, parse: impl Parser<Reading<Duration>> + 'a) -> TypedKey<'a, Duration> {
        self.reading(SettingKind::Time, parse)
    }

    pub(super) fn value<T: Any>(
        self,
        kind: SettingKind,
        parse: impl Parser<T> + 'a,
    ) -> TypedKey<'a, T> {
        self.reading(kind, move |item| {
            let value = parse(item)?;
            let shown = match (&value as &dyn Any).downcast_ref::<PathBuf>() {
                Some(resolved) => resolved.display().to_string(),
                None => item.shown(),
            };
            Ok(Reading::new(&item.shown(), value, shown))
        })
    }

    /// For the types of [`crate::values`], whose parsers say how they have read a text.
    pub(super) fn reading<T>(
        self,
        kind: SettingKind,
        parse: impl Parser<Reading<T>> + 'a,
    ) -> TypedKey<'a, T> {
        TypedKey {
            key: self,
            kind,
            parse: Box::new(parse),
        }
    }

    /// `[name]`
    pub(super) fn section<T>(self, read: impl Fn(&Section<'_>) -> Option<T>) -> Option<T> {
        self.declare(SettingKind::Section, "");
        read(&self.section.section(self.name))
    }

    /// `[[name]]`: the usable entries.
    pub(super) fn sections<T>(
        self,
        max: usize,
        mut read: impl FnMut(&Section<'_>) -> Option<T>,
    ) -> Option<Vec<T>> {
        self.declare(SettingKind::SectionList, "");
        read(&Section::absent(self.name, self.section.reader));
        let sections = self.section.sections(self.name, max);
        Some(sections.iter().filter_map(read).collect())
    }

    /// A field that is no key itself: `read` makes it from further keys of this section.
    pub(super) fn group<T>(self, read: impl Fn(&Section<'_>) -> Option<T>) -> Option<Option<T>> {
        Some(read(self.section))
    }

    pub(super) fn with<T>(self, read: impl Fn(Self) -> Option<T>) -> Option<T> {
        read(self)
    }

    fn declare(self, kind: SettingKind, default: &str) {
        let (description, default) = self
            .doc
            .rsplit_once("Default: ")
            .unwrap_or((self.doc, default));
        self.section.declare(DeclaredSetting {
            name: self.name,
            kind,
            default: default.trim_end_matches('.').to_owned(),
            description: description.trim(),
        });
    }
}

impl<T> TypedKey<'_, T> {
    /// The key must not be given without `other`.
    pub(super) fn needs(self, other: &str) -> Self {
        let SettingKey { section, name, .. } = self.key;
        if section.get(name).is_some() && section.get(other).is_none() {
            section.fault(other, &format!("is missing, though {name} is set"));
        }
        self
    }

    pub(super) fn refused_if(mut self, is_refused: bool, why: &'static str) -> Self {
        if is_refused {
            self.parse = Box::new(|_: &SettingItem| Err(why.to_owned()));
        }
        self
    }

    pub(super) fn required(self) -> Option<T> {
        self.key.section.require(self.key.name);
        self.given("required")
    }

    /// Without this key its struct is `None`, which is no fault in itself.
    pub(super) fn part(self) -> Option<T> {
        self.given("")
    }

    pub(super) fn optional(self) -> Option<Option<T>> {
        Some(self.part())
    }

    pub(super) fn or_empty(self) -> Option<T>
    where
        T: Default,
    {
        Some(self.part().unwrap_or_default())
    }

    pub(super) fn or_else(self, default: impl FnOnce(&Section<'_>) -> Option<T>) -> Option<T> {
        self.given("").or_else(|| default(self.key.section))
    }

    /// `default` is written as in a flag.
    pub(super) fn or(self, default: impl Display) -> Option<T> {
        self.or_parsed(&default.to_string(), &self.as_toml(&default))
    }

    /// With another default for `darner up`.
    pub(super) fn or_with_up(self, default: &str, in_up: &str) -> Option<T> {
        let shown = format!(
            "{}; in `darner up` {}",
            self.as_toml(&default),
            self.as_toml(&in_up)
        );
        match self.key.section.reader.command {
            ProcessCommand::Up => self.or_parsed(in_up, &shown),
            _ => self.or_parsed(default, &shown),
        }
    }

    fn or_parsed(&self, default: &str, shown: &str) -> Option<T> {
        let default = default_item(default)
            .expanded()
            .and_then(|item| (self.parse)(&item));
        let default = default.expect("a declared default is valid").value;
        Some(self.given(shown).unwrap_or(default))
    }

    fn as_toml(&self, value: &dyn Display) -> String {
        match self.kind {
            SettingKind::Boolean | SettingKind::Number | SettingKind::List => format!("`{value}`"),
            _ => format!("`\"{value}\"`"),
        }
    }

    fn given(&self, shown_default: &str) -> Option<T> {
        self.key.declare(self.kind, shown_default);
        self.key.section.read(self.key.name, &self.parse)
    }
}

fn default_item(text: &str) -> SettingItem {
    SettingItem {
        value: SettingValue::Raw(text.to_owned()),
        origin: SettingOrigin::Default,
    }
}

/// A struct with its declared defaults, and these values for its required keys.
pub(super) fn defaults<T>(
    required: &[(&str, &str)],
    read: impl Fn(&Section<'_>) -> Option<T>,
) -> T {
    let table: SettingsTable = required
        .iter()
        .map(|(key, text)| ((*key).to_owned(), default_item(text)))
        .collect();
    let reader = SettingsReader::new(ProcessCommand::Mirror, Sources::default());
    read(&reader.top(table)).expect("the other keys have defaults")
}
