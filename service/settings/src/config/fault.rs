//! Faults in the settings, with their origins.

use std::error::Error;
use std::path::PathBuf;
use std::{fmt, io};

use darner_service::telemetry::with_causes;
use rustls::CertificateError;

/// How many faults are listed; the rest is counted. A file of another kind has one on every line.
const MAX_SHOWN: usize = 50;

/// Where a setting was given. The order is that in which faults are listed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingOrigin {
    /// In the config file.
    File {
        /// The file, as given.
        path: PathBuf,
        /// Counted from 1; `None` if the fault concerns the whole file.
        line: Option<usize>,
    },
    /// In the environment variable of this name.
    Environment(String),
    /// In a command line flag, as written.
    Flag(String),
    /// Not given.
    Default,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SettingFault {
    /// The source and line to correct.
    pub origin: SettingOrigin,
    /// The setting, such as `[registry] listen`; empty if the fault concerns none.
    pub setting: String,
    /// What is wrong, and what would be right.
    pub message: String,
}

/// A reason why a process could not start, though each setting is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartFault {
    /// The setting that causes it, such as `manager.api_certificate`.
    pub setting: &'static str,
    /// What is wrong, and what would be right.
    pub message: String,
    /// Whether a later start may succeed with the same settings and files.
    pub is_temporary: bool,
}

impl StartFault {
    /// The fault in `result`, if it is an error.
    pub fn of<T>(setting: &'static str, result: Result<T, impl Error + 'static>) -> Option<Self> {
        result.err().map(|error| Self {
            setting,
            message: with_causes(&error),
            is_temporary: is_temporary(&error),
        })
    }
}

/// Whether `error` comes from the validity period of a certificate, which a renewal or a set clock
/// ends, or from an address that this host does not have yet.
pub fn is_temporary(error: &(dyn Error + 'static)) -> bool {
    let is_validity = match error.downcast_ref() {
        Some(rustls::Error::InvalidCertificate(why)) => matches!(
            why,
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        ),
        _ => false,
    };
    let is_address = error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
    is_validity || is_address || error.source().is_some_and(is_temporary)
}

/// The settings cannot be used. Displayed with one fault on each line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// At least one fault; sorted by origin.
    pub faults: Vec<SettingFault>,
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, line: None } => write!(f, "{}", path.display()),
            Self::File {
                path,
                line: Some(line),
            } => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) | Self::Flag(name) => f.write_str(name),
            Self::Default => f.write_str("settings"),
        }
    }
}

impl fmt::Display for SettingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named_by_origin = matches!(
            self.origin,
            SettingOrigin::Environment(_) | SettingOrigin::Flag(_)
        );
        write!(f, "{}: ", self.origin)?;
        if !self.setting.is_empty() && !named_by_origin {
            write!(f, "{}: ", self.setting)?;
        }
        f.write_str(&self.message)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.faults.iter().take(MAX_SHOWN).enumerate() {
            let separator = if index == 0 { "" } else { "\n" };
            write!(f, "{separator}{fault}")?;
        }
        match self.faults.len().saturating_sub(MAX_SHOWN) {
            0 => Ok(()),
            more => write!(f, "\nand {more} more"),
        }
    }
}

impl Error for ConfigError {}
