//! Gives an error the kind of reason under which the mirror's metrics count it. Pure.

use std::fmt;

use anyhow::{Error, Result};
use darner_service::fast_unpack::UnpackObstacle;

#[derive(Debug)]
struct ClassifiedError(UnpackObstacle, Error);

impl fmt::Display for ClassifiedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.1)
    }
}

impl std::error::Error for ClassifiedError {}

pub(crate) trait Classify {
    /// An error that has a kind already keeps it.
    fn classify(self, obstacle: UnpackObstacle) -> Self;
}

impl Classify for Error {
    fn classify(self, obstacle: UnpackObstacle) -> Self {
        if self.is::<ClassifiedError>() {
            self
        } else {
            ClassifiedError(obstacle, self).into()
        }
    }
}

impl<T> Classify for Result<T> {
    fn classify(self, obstacle: UnpackObstacle) -> Self {
        self.map_err(|error| error.classify(obstacle))
    }
}

pub(crate) fn obstacle_of(error: &Error) -> UnpackObstacle {
    let is_full = |cause: &(dyn std::error::Error + 'static)| {
        cause
            .downcast_ref::<std::io::Error>()
            .is_some_and(|it| it.kind() == std::io::ErrorKind::StorageFull)
            || cause.downcast_ref() == Some(&rustix::io::Errno::NOSPC)
    };
    match error.downcast_ref() {
        Some(ClassifiedError(_, cause)) if cause.chain().any(is_full) => UnpackObstacle::Disk,
        Some(ClassifiedError(obstacle, _)) => *obstacle,
        None => UnpackObstacle::Other,
    }
}
