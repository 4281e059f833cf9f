//! Forms, described as data: a form that was rejected comes back with what was typed in it.
//!
//! Another administrator may change an object while a form for it is open. So such a form also
//! sends the values with which it was filled in, and only the fields that its user has changed are
//! [applied](ConsoleForm::apply).

use maud::{Html, html};

use super::gate::SubmittedForm;
use super::layout::PageVisit;
use super::submissions::FORM_ID;

/// What browsers send for a checked checkbox.
const CHECKED: &str = "on";

/// The hidden field with the value that the field `name` was filled in with.
pub(super) fn was(name: &str) -> String {
    format!("was-{name}")
}

/// A form that is sent with POST.
#[derive(Debug)]
pub(super) struct ConsoleForm {
    action: String,
    button: String,
    hidden: Vec<(&'static str, String)>,
    fields: Vec<FormField>,
    edits: bool,
}

#[derive(Debug, Clone)]
pub(super) struct FormField {
    name: &'static str,
    label: &'static str,
    hint: &'static str,
    /// The initial value.
    value: String,
    input: FormInput,
    required: bool,
    max_length: Option<usize>,
}

/// The type of a field's input element.
#[derive(Debug, Clone)]
enum FormInput {
    Text {
        autocomplete: &'static str,
    },
    /// Never filled in again when the form is redisplayed.
    Password {
        autocomplete: &'static str,
    },
    /// A text area.
    Lines,
    Number {
        min: &'static str,
        max: &'static str,
    },
    /// Values with their labels.
    Choice(Vec<(String, String)>),
    Checkbox,
}

impl ConsoleForm {
    pub(super) fn new(action: impl Into<String>, button: impl Into<String>) -> Self {
        Self {
            action: action.into(),
            button: button.into(),
            hidden: Vec::new(),
            fields: Vec::new(),
            edits: false,
        }
    }

    /// A form that changes an existing object.
    pub(super) fn editing(action: impl Into<String>) -> Self {
        Self {
            edits: true,
            ..Self::new(action, "Save")
        }
    }

    /// `submitted`, with this form's present values in the fields that the user has not changed.
    pub(super) fn apply(&self, submitted: &SubmittedForm) -> SubmittedForm {
        let mut merged = submitted.clone();
        for field in self.fields.iter().filter(|it| !it.is_password()) {
            if !field.is_changed(submitted) {
                merged.set(field.name, &field.value);
            }
        }
        merged
    }

    pub(super) fn hidden(mut self, name: &'static str, value: impl ToString) -> Self {
        self.hidden.push((name, value.to_string()));
        self
    }

    pub(super) fn with(mut self, fields: impl IntoIterator<Item = FormField>) -> Self {
        self.fields.extend(fields);
        self
    }

    /// The form, with what was `submitted` before.
    pub(super) fn show(&self, visit: &PageVisit, submitted: &SubmittedForm) -> Html {
        html! {
            // After Back, a browser would put old input beside the hidden fields of a newer page.
            form.fields method="post" action=(self.action) autocomplete="off" {
                (visit.csrf())
                input type="hidden" name=(FORM_ID) value=(darner_manager::random::hexadecimal::<16>());
                @for field in self.fields.iter().filter(|it| self.edits && !it.is_password()) {
                    @let name = was(field.name);
                    input type="hidden" name=(name) value=(submitted.sent(&name).unwrap_or(&field.value));
                }
                @for (name, value) in &self.hidden {
                    input type="hidden" name=(name) value=(submitted.sent(name).unwrap_or(value));
                }
                @for field in &self.fields { (field.show(submitted)) }
                button { (self.button) }
            }
        }
    }
}

impl FormField {
    fn new(name: &'static str, label: &'static str, input: FormInput) -> Self {
        Self {
            name,
            label,
            hint: "",
            value: String::new(),
            input,
            required: false,
            max_length: None,
        }
    }

    pub(super) fn text(name: &'static str, label: &'static str) -> Self {
        let autocomplete = "off";
        Self::new(name, label, FormInput::Text { autocomplete })
    }

    pub(super) fn rate(name: &'static str, label: &'static str) -> Self {
        Self::text(name, label).hint("such as 50 MB/s or 400 Mbit/s; empty for no limit")
    }

    /// A field for an existing password.
    pub(super) fn password(name: &'static str, label: &'static str) -> Self {
        let autocomplete = "current-password";
        Self::new(name, label, FormInput::Password { autocomplete })
    }

    pub(super) fn new_password(name: &'static str, label: &'static str) -> Self {
        let autocomplete = "new-password";
        Self::new(name, label, FormInput::Password { autocomplete })
    }

    pub(super) fn lines(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, FormInput::Lines)
    }

    pub(super) fn number(
        name: &'static str,
        label: &'static str,
        min: &'static str,
        max: &'static str,
    ) -> Self {
        Self::new(name, label, FormInput::Number { min, max })
    }

    pub(super) fn choice(
        name: &'static str,
        label: &'static str,
        choices: impl IntoIterator<Item = (impl ToString, impl ToString)>,
    ) -> Self {
        let choices = choices.into_iter();
        let choices = choices.map(|(value, words)| (value.to_string(), words.to_string()));
        Self::new(name, label, FormInput::Choice(choices.collect()))
    }

    pub(super) fn checkbox(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, FormInput::Checkbox)
    }

    pub(super) fn hint(mut self, hint: &'static str) -> Self {
        self.hint = hint;
        self
    }

    pub(super) fn value(mut self, value: impl ToString) -> Self {
        self.value = value.to_string();
        self
    }

    pub(super) fn optional_value(self, value: Option<impl ToString>) -> Self {
        self.value(value.map(|it| it.to_string()).unwrap_or_default())
    }

    pub(super) fn required(mut self) -> Self {
        self.required = true;
        self
    }

    pub(super) fn max_length(mut self, max_length: usize) -> Self {
        self.max_length = Some(max_length);
        self
    }

    fn is_password(&self) -> bool {
        matches!(self.input, FormInput::Password { .. })
    }

    pub(super) fn is_changed(&self, submitted: &SubmittedForm) -> bool {
        // Browsers do not send unchecked checkboxes.
        let is_sent =
            submitted.sent(self.name).is_some() || matches!(self.input, FormInput::Checkbox);
        let before = submitted.get(&was(self.name));
        is_sent && !submitted.get(self.name).lines().eq(before.lines())
    }

    /// A password is never sent back. If the field stayed optional, the next try would keep the old
    /// one without a notice.
    fn show(&self, submitted: &SubmittedForm) -> Html {
        if self.is_password() && !self.required && !submitted.raw(self.name).is_empty() {
            let again = self.clone().required();
            let again = again.hint("The password was not saved. Type it again.");
            return again.show(submitted);
        }
        let Self {
            name,
            label,
            required,
            max_length,
            ..
        } = self;
        let value = submitted.sent(name).unwrap_or(&self.value);
        let described = format!("{name}-hint");
        let hint = (!self.hint.is_empty()).then_some(&described);
        if matches!(self.input, FormInput::Checkbox) {
            return html! {
                label.tick for=(name) {
                    input id=(name) name=(name) type="checkbox" checked[submitted.get(name) == CHECKED || submitted.is_empty() && !self.value.is_empty()] aria-describedby=[hint];
                    " " (label)
                }
                (self.hint_below())
            };
        }
        html! {
            label for=(name) { (label) @if !required { span.optional { " (optional)" } } }
            @match &self.input {
                FormInput::Text { autocomplete } => {
                    input id=(name) name=(name) value=(value) required[*required] maxlength=[*max_length]
                        autocomplete=(autocomplete) aria-describedby=[hint];
                }
                FormInput::Password { autocomplete } => {
                    input id=(name) name=(name) type="password" required[*required] maxlength=[*max_length]
                        autocomplete=(autocomplete) aria-describedby=[hint];
                }
                FormInput::Lines => {
                    textarea id=(name) name=(name) rows="4" required[*required] aria-describedby=[hint] { (value) }
                }
                FormInput::Number { min, max } => {
                    input id=(name) name=(name) type="number" value=(value) min=(min) max=(max)
                        required[*required] aria-describedby=[hint];
                }
                FormInput::Choice(choices) => {
                    select id=(name) name=(name) aria-describedby=[hint] {
                        @for (choice, words) in choices {
                            option value=(choice) selected[choice == value] { (words) }
                        }
                    }
                }
                FormInput::Checkbox => {}
            }
            (self.hint_below())
        }
    }

    fn hint_below(&self) -> Html {
        html! {
            @if !self.hint.is_empty() { p.hint id={ (self.name) "-hint" } { (self.hint) } }
        }
    }
}
