//! Parses and checks the plan of a job.

use darner_api::jobs::JobLimits;
use darner_api::plan::JobPlan;
use darner_proto::file::without_secrets;
use darner_proto::invalid::Invalid;
use darner_proto::oci::ImageName;

use super::{JobRequest, TargetNodes};

fn check_unpack(plan: &JobPlan) -> Result<(), Invalid> {
    if plan.unpack && plan.platform.is_some() {
        return Err(Invalid::new(
            "platform",
            "cannot be combined with unpack: each runtime pulls its own",
        ));
    }
    if !plan.unpack && !plan.pod.is_default() {
        return Err(Invalid::new(
            "unpack",
            "is needed for a namespace, pull secrets or a service account",
        ));
    }
    plan.pod.check()
}

impl JobRequest {
    /// # Errors
    /// A part of the plan is invalid.
    pub fn of(plan: &JobPlan) -> Result<JobRequest, Invalid> {
        Self::with_targets(plan, plan.to.parse()?)
    }

    /// Also takes names of nodes. Pins, schedules and webhooks do not: they outlive nodes, so a
    /// mistyped word would go unnoticed.
    ///
    /// # Errors
    /// A part of the plan is invalid.
    pub fn of_single_job(plan: &JobPlan) -> Result<JobRequest, Invalid> {
        let to = plan
            .to
            .parse()
            .or_else(|error| TargetNodes::named(&plan.to).ok_or(error));
        Self::with_targets(plan, to?)
    }

    fn with_targets(plan: &JobPlan, to: TargetNodes) -> Result<JobRequest, Invalid> {
        if plan.images.is_empty() && plan.files.is_empty() {
            return Err(Invalid::new(
                "images",
                "none are given, and no files: name at least one image or file",
            ));
        }
        let images = plan.images.iter().map(|image| {
            let invalid =
                |error| Invalid::new("images", format!("{:?}: {error}", without_secrets(image)));
            let name: ImageName = image.parse().map_err(invalid)?;
            // A tag beside a digest means nothing to a job.
            Ok::<_, Invalid>(ImageName::new(name.repository, name.reference))
        });
        let files = plan.files.iter().map(|file| {
            let parsed = file.parse();
            parsed.map_err(|error: Invalid| {
                Invalid::new("files", format!("{:?}: {error}", without_secrets(file)))
            })
        });
        let platform = plan.platform.as_ref().map(|text| text.parse());
        let limits = JobLimits {
            at_once: plan.at_once,
            bytes_per_second: plan.bytes_per_second,
        };
        limits.check()?;
        check_unpack(plan)?;
        Ok(JobRequest {
            images: images.collect::<Result<_, _>>()?,
            files: files.collect::<Result<_, _>>()?,
            platform: platform.transpose()?,
            to,
            limits,
            unpack: plan.unpack,
            pod: plan.pod.clone(),
        })
    }
}
