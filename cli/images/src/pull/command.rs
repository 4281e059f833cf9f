//! The arguments of `darner pull`, and its run over all names. An image that fails does not stop
//! the others.

use std::collections::HashSet;
use std::path::PathBuf;
use std::process::ExitCode;

use darner_cli_client::mirror_connection::{LOCAL_MIRROR, parse_mirror};
use darner_cli_client::name_list;
use darner_cli_client::output::{USAGE, result, say};
use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::RegistryName;
use darner_proto::oci::{ImageName, Platform};
use darner_proto_reports::imports::some_names;
use indicatif::BinaryBytes;
use reqwest::Url;
use serde_json::Value;

use super::bundle::PullBundle;
use super::client::PullSource;
use super::direct::{DirectRegistries, docker_config};
use super::layout::{self, Layout};
use super::progress::PullProgress;
use super::{MirrorApi, PlatformChoice, PullError, earlier};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the digest of the image's manifest or index; with several images or --from, each digest \
                  and its name. Exit status: 0 done, 1 failed, 2 wrong usage, 4 the mirror or registry cannot be \
                  reached, 5 access denied."
)]
pub struct PullArgs {
    /// Images such as debian:12, ghcr.io/owner/name or name@sha256:…
    #[arg(required = true, conflicts_with = "from", value_name = "IMAGE")]
    images: Vec<ImageName>,
    /// A file with one name on each line, or - for standard input; may be repeated
    #[arg(long, short, value_name = "FILE")]
    from: Vec<PathBuf>,
    /// The mirror to pull through
    #[arg(long, value_name = "URL", default_value = LOCAL_MIRROR, value_parser = parse_mirror)]
    via: Box<Url>,
    /// Read the registries without a mirror, with Docker's credentials
    #[arg(long, conflicts_with = "via")]
    direct: bool,
    /// With --direct, a registry that has no TLS; may be repeated
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        requires = "direct",
        conflicts_with = "via"
    )]
    plain_http: Vec<RegistryName>,
    /// Directory for the OCI image layout; created if it is missing
    #[arg(long, short, value_name = "DIR")]
    output: PathBuf,
    /// Leave out the layers of this earlier layout, which the cluster has imported; may be repeated
    #[arg(long, value_name = "DIR")]
    without: Vec<PathBuf>,
    /// Platform, as OS/ARCH[/VARIANT] [default: this machine's]
    #[arg(long, value_name = "PLATFORM", conflicts_with = "all_platforms")]
    platform: Option<Platform>,
    /// Pull the images of all platforms, with their index
    #[arg(long)]
    all_platforms: bool,
}

/// Pulls the images and returns the exit status.
pub async fn run(args: PullArgs) -> ExitCode {
    let (images, earlier) = match args
        .names()
        .and_then(|names| Ok((names, args.earlier_blobs()?)))
    {
        Ok(input) => input,
        Err(why) => {
            say(format_args!("error: {why}"));
            return ExitCode::from(USAGE);
        }
    };
    if let Some(name @ ("json" | "yaml" | "table" | "text")) = args.output.to_str() {
        say(format_args!(
            "warning: -o names a directory here, not a format, so the images go to ./{name}; write -o ./{name} if you mean that"
        ));
    }
    let layout = match Layout::open(&args.output).await {
        Ok(layout) => layout,
        Err(error) => return report(&error),
    };
    let choice = match args.platform.clone() {
        Some(platform) => PlatformChoice::Only(platform),
        None if args.all_platforms => PlatformChoice::All,
        None => PlatformChoice::Host,
    };
    let bundle = PullBundle {
        layout: &layout,
        choice,
        earlier,
    };
    let status = Box::pin(args.fill(&bundle, &images)).await;
    let status = status.unwrap_or_else(|error| report(&error));
    layout.close().await;
    if status != ExitCode::SUCCESS && layout::has_partials(&args.output) {
        say(format_args!(
            "The partial download is in {}: run the same command to resume.",
            args.output.display()
        ));
    }
    status
}

fn report(error: &PullError) -> ExitCode {
    say(format_args!("error: {}", error.full_message()));
    if let Some(remedy) = error.remedy() {
        say(format_args!("{remedy}"));
    }
    ExitCode::from(error.exit_status())
}

impl PullArgs {
    /// All names in their order, each once.
    fn names(&self) -> Result<Vec<ImageName>, String> {
        let mut images = self.images.clone();
        for path in &self.from {
            for name in name_list::read_file(path)? {
                images.push(
                    name.parse()
                        .map_err(|why| format!("{}: {why}", path.display()))?,
                );
            }
        }
        if self.direct
            && images
                .iter()
                .any(|it| Revision::of_repository(&it.repository).is_some())
        {
            return Err("--direct reads no models: pull them through a mirror".to_owned());
        }
        let mut seen = HashSet::new();
        images.retain(|image| seen.insert(image.to_string()));
        Ok(images)
    }

    fn earlier_blobs(&self) -> Result<HashSet<Digest>, String> {
        let mut blobs = HashSet::new();
        for path in &self.without {
            blobs.extend(earlier::blobs(path).map_err(|why| {
                format!("{} cannot be read as an OCI image layout: {why}; give --without the directory of an earlier pull", path.display())
            })?);
        }
        Ok(blobs)
    }

    /// The exit status is that of the first image that fails.
    async fn fill(
        &self,
        bundle: &PullBundle<'_>,
        images: &[ImageName],
    ) -> Result<ExitCode, PullError> {
        let mut source = if self.direct {
            PullSource::Registries(DirectRegistries::new(
                docker_config(),
                self.plain_http.clone(),
            ))
        } else {
            PullSource::Mirror(MirrorApi::new(self.via.as_str(), None)?)
        };
        let is_list = self.images.len() != 1;
        let before = bundle.layout.platforms_by_name().await?;
        let listed: HashSet<_> = images.iter().map(ToString::to_string).collect();
        let others = some_names(before.keys().filter(|name| !listed.contains(*name)));
        let output = self.output.display();
        // The cluster may have removed them since, with the layers that they leave out.
        if !others.is_empty() && !self.without.is_empty() {
            say(format_args!(
                "error: {output} has images of an earlier pull that you did not name: {others}. Give each update a new directory"
            ));
            return Ok(ExitCode::from(USAGE));
        }
        if is_list {
            bundle.layout.begin_list().await?;
        }
        let (count, mut fetched, mut failed) = (images.len(), 0, Vec::new());
        for (number, image) in (1..).zip(images) {
            if is_list {
                say(format_args!("Image {number} of {count}: {image}"));
            }
            let pulled = bundle.add(&mut source, image, &PullProgress::new()).await;
            fetched += pulled.as_ref().map_or(0, |pulled| pulled.fetched);
            let status = match pulled {
                Ok(pulled) if is_list => result(format_args!("{} {image}\n", pulled.digest)),
                Ok(pulled) => result(format_args!("{}\n", pulled.digest)),
                Err(error) if error.concerns_all_images() => return Err(error),
                Err(error) => report(&error),
            };
            if status != ExitCode::SUCCESS {
                failed.push((image, status));
            }
        }
        for (name, platform) in bundle.layout.platforms_by_name().await? {
            let differs = |old: &Value| {
                ["os", "architecture"]
                    .iter()
                    .any(|key| old[key] != platform[key])
            };
            if !platform.is_null() && before.get(&name).is_some_and(differs) {
                say(format_args!(
                    "warning: {name} in {output} now names only this platform; for several, use --all-platforms"
                ));
            }
        }
        if is_list {
            if failed.is_empty() {
                bundle.layout.finish_list().await?;
            }
            if !others.is_empty() {
                say(format_args!(
                    "{output} also has images of earlier pulls: {others}"
                ));
            }
            let (done, fetched) = (count - failed.len(), BinaryBytes(fetched));
            say(format_args!(
                "{done} of {count} images pulled into {output}; {fetched} fetched"
            ));
            for (image, _) in &failed {
                say(format_args!("not pulled: {image}"));
            }
        }
        Ok(failed
            .first()
            .map_or(ExitCode::SUCCESS, |(_, status)| *status))
    }
}
