//! A simulated process that is killed after a number of steps, possibly in the middle of the last
//! one.

use std::fs;
use std::io;

use super::super::step::{FileStep, partial};
use super::{ApplyError, HostEditor, perform};

impl HostEditor {
    pub(super) fn perform(&self, steps: &[FileStep]) -> Result<(), ApplyError> {
        steps
            .iter()
            .try_for_each(|step| match self.steps_left.get() {
                None => perform(step),
                Some(0) => Err(die_within(step)),
                Some(left) => {
                    self.steps_left.set(Some(left - 1));
                    perform(step)
                }
            })
    }
}

fn die_within(step: &FileStep) -> ApplyError {
    if let FileStep::Write(path, file) = step {
        let half = file.bytes.len() / 2;
        fs::write(partial(path), &file.bytes[..half]).unwrap();
    }
    ApplyError::FileStep {
        path: step.path().to_owned(),
        source: io::Error::other("dead"),
    }
}
