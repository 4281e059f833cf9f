//! The result of a check of health, on a host or in the manager.
//!
//! `darner doctor` prints findings, and the manager exports its own for alerts. `darner status` and
//! the console get them in the API's form, [`HealthProblem`].

use std::fmt;

use serde::Serialize;

use crate::overview::{HealthProblem, Severity};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    Ok,
    /// Worth knowing, but not a problem.
    Note,
    /// Works, perhaps not as wished or not for long.
    Warning,
    Failure,
}

/// The result of one check, with a fix if there is one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The check's name; stable across versions, since scripts and alerts select by it.
    pub check: &'static str,
    /// The item checked, if the check covers several. The manager lists validated names, separated
    /// by spaces.
    pub subject: String,
    pub level: Level,
    pub found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// The path of the console's page about it.
    #[serde(skip)]
    pub page: Option<String>,
}

impl Finding {
    pub fn new(
        level: Level,
        check: &'static str,
        subject: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        Self {
            check,
            subject: subject.into(),
            level,
            found: found.into(),
            fix: None,
            page: None,
        }
    }

    pub fn ok(check: &'static str, subject: impl Into<String>, found: impl Into<String>) -> Self {
        Self::new(Level::Ok, check, subject, found)
    }

    pub fn note(check: &'static str, subject: impl Into<String>, found: impl Into<String>) -> Self {
        Self::new(Level::Note, check, subject, found)
    }

    pub fn warning(
        check: &'static str,
        subject: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        Self::new(Level::Warning, check, subject, found)
    }

    pub fn failure(
        check: &'static str,
        subject: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        Self::new(Level::Failure, check, subject, found)
    }

    pub fn fix(self, fix: impl Into<String>) -> Self {
        Self {
            fix: Some(fix.into()),
            ..self
        }
    }

    pub fn page(mut self, page: impl Into<String>) -> Self {
        self.page = Some(page.into());
        self
    }
}

impl From<Finding> for HealthProblem {
    fn from(finding: Finding) -> Self {
        Self {
            severity: match finding.level {
                Level::Ok | Level::Note => Severity::Note,
                Level::Warning => Severity::Degraded,
                Level::Failure => Severity::Down,
            },
            what: finding.found,
            next: finding.fix,
            page: finding.page,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Note => "note",
            Level::Warning => "WARNING",
            Level::Failure => "BROKEN",
        };
        let found = self.found.replace('\n', "\n         ");
        let subject = &self.subject;
        let gap = if subject.is_empty() { "" } else { " " };
        writeln!(f, "{level:<8} {}{gap}{subject}: {found}", self.check)?;
        match &self.fix {
            Some(fix) => writeln!(f, "         to do: {fix}"),
            None => Ok(()),
        }
    }
}
