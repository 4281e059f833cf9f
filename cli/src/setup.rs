//! `darner setup` and `darner teardown`: make the container runtimes of this host pull through a
//! mirror, or stop them from doing so.
//!
//! [`darner_setup`] edits the files. This module has the command line, the output, and all requests
//! to a mirror.

use std::path::PathBuf;
use std::process::ExitCode;

use darner_cli_client::output::{OutputFormat, USAGE, result, say, say_lines};
use darner_proto::invalid::Invalid;
use darner_proto::name::RegistryName;
use darner_proto::oci::ImageName;
use darner_service::telemetry::with_causes;
use darner_setup::{
    ForgottenChoice, FoundRuntime, NodeCommand, RuntimeChoice, SetupChoices, SetupError,
    SetupOptions, SetupReport, SetupRun,
};

pub(crate) mod authorities;
pub(crate) mod covers;
mod failing_registries;
mod mirror_authority;
pub(crate) mod mirror_upstreams;
mod node;
pub(crate) mod test_pull;
pub(crate) mod watch;

/// The exit status of `--dry-run` when something would change.
const WOULD_CHANGE: u8 = 6;

#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    // Only the chart's pods run them.
    mut_subcommands(|command| command.hide(true)),
    after_help = "Exit status: 0 done or nothing to do, 1 failed and everything as before, or a runtime was \
                  refused and the others are done, 2 wrong usage, 4 the mirror cannot be reached, 6 with \
                  --dry-run: something would change, 130 interrupted and everything as before."
)]
pub(crate) struct SetupArgs {
    #[command(subcommand)]
    node: Option<NodeCommand>,
    #[command(flatten)]
    run: SetupRunArgs,
    /// URL of the mirror [default: http://127.0.0.1:7420]
    #[arg(long, value_name = "URL", value_parser = mirror_url)]
    mirror: Option<String>,
    /// Fail if the mirror has no CA certificate yet. Without this flag, runtimes then use plain
    /// HTTP
    #[arg(long)]
    tls: bool,
    /// Use plain HTTP, although a program that takes the mirror's port would get the runtimes'
    /// credentials
    #[arg(long, conflicts_with_all = ["tls", "ca"])]
    no_tls: bool,
    /// The CA certificate of the mirror [default: /var/lib/darner/registry-tls/authority.pem, or
    /// else that of the running mirror]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// A registry to set up in addition to the defaults; may be repeated
    #[arg(long, value_name = "HOST", value_parser = registry)]
    registry: Vec<RegistryName>,
    /// Like --registry, for one that shows every account the same image under a tag. Docker, Podman
    /// and CRI-O then let the mirror resolve its tags, although they send it no credentials
    #[arg(long, value_name = "HOST", value_parser = registry)]
    same_for_all: Vec<RegistryName>,
    /// Set up only the registries given with --registry
    #[arg(long)]
    only: bool,
    /// Give Docker, Podman and CRI-O held tags in an outage too. The mirror cannot see their
    /// images, so a held tag may replace a newer image
    #[arg(long)]
    held_tags: bool,
    /// Also add the mirror to hosts.toml files that darner did not write, if it reads from the same
    /// hosts; `darner teardown` removes it again
    #[arg(long)]
    adopt: bool,
    /// Make containerd remove each layer once it is unpacked, so that only the mirror keeps a copy.
    /// Images can then no longer be exported from containerd
    #[arg(long)]
    discard_unpacked_layers: bool,
    /// Start pods sooner: add a systemd service that unpacks layers for containerd while they
    /// download. It runs as root, and acts on pulls by Kubernetes and crictl. If you name the
    /// runtime docker, it also acts on `docker pull`
    #[arg(long)]
    fast_unpack: bool,
    /// Do not make the mirror's systemd service read the layers that the runtime keeps
    #[arg(long)]
    no_runtime_content: bool,
    /// Later runs keep the flags above. This drops one: a flag's name such as fast-unpack, a
    /// registry's name, or all; may be repeated
    #[arg(long, value_name = "CHOICE", allow_hyphen_values = true)]
    forget: Vec<ForgottenChoice>,
    /// The image to pull through the mirror as a test [default: hello-world of Docker Hub, if that
    /// registry is set up]
    #[arg(long, value_name = "IMAGE", conflicts_with = "no_proof")]
    probe: Option<ImageName>,
    /// Skip the test: the mirror is not running yet
    #[arg(long)]
    no_proof: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 done or nothing to do, 1 failed and everything as before, or a runtime was \
                  refused and the others are done, 2 wrong usage, 6 with --dry-run: something would change."
)]
pub(crate) struct TeardownArgs {
    #[command(flatten)]
    run: SetupRunArgs,
}

#[derive(Debug, clap::Args)]
struct SetupRunArgs {
    /// The container runtimes
    #[arg(default_value = "all")]
    runtime: Vec<RuntimeChoice>,
    /// Show the changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(long, short, value_name = "FORM", default_value = "text")]
    output: OutputFormat,
    /// The host's root directory. For another directory than /, such as an image that is being
    /// built, runtimes are neither asked for their version nor reloaded, and `setup` tests no pull
    /// without --probe
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
}

pub(crate) async fn setup(args: SetupArgs) -> ExitCode {
    if let Some(node) = args.node {
        return match node::run(&node).await {
            Ok(done) => result(format_args!("{done}\n")),
            Err(error) => {
                say_lines(format_args!("error: {}", with_causes(&*error)));
                ExitCode::FAILURE
            }
        };
    }
    let (runtimes, output) = (RuntimeChoice::runtimes(&args.run.runtime), args.run.output);
    let session = args.run.session();
    let earlier = match session.earlier_choices() {
        Ok(earlier) => earlier,
        Err(error) => return print_report(output, Err(error)),
    };
    let choices = match args.added_to(earlier, &session) {
        Ok(choices) => choices,
        Err(error) => {
            say_lines(format_args!("error: {error}"));
            return ExitCode::from(USAGE);
        }
    };
    let authority = match mirror_authority::choose(&session, &choices, args.ca.is_some()).await {
        Ok(authority) => authority,
        Err(error) => {
            say_lines(format_args!("error: {}", with_causes(&error)));
            return ExitCode::FAILURE;
        }
    };
    let mut options = SetupOptions {
        is_ca_from_outside: authority.is_from_outside,
        unnamed_runtimes: RuntimeChoice::unnamed(&args.run.runtime),
        ..SetupOptions::of(choices, authority.certificate)
    };
    let probe = match (args.probe, args.no_proof) {
        (_, true) => None,
        (Some(image), false) => Some(test_pull::Probe::Image(Box::new(image))),
        (None, false) if !session.is_of_running_host() => None,
        (None, false) => Some(test_pull::Probe::default_for(&options)),
    };
    if options.choices.adopt || (session.is_of_running_host() && probe.is_some()) {
        options.upstreams = mirror_upstreams::ask(&options).await;
    }
    let prove =
        async |found: &[FoundRuntime]| Ok(test_pull::prove(&options, probe.as_ref(), found).await?);
    print_report(output, session.set_up(&runtimes, &options, prove).await)
}

pub(crate) fn teardown(args: &TeardownArgs) -> ExitCode {
    let runtimes = RuntimeChoice::runtimes(&args.run.runtime);
    print_report(args.run.output, args.run.session().tear_down(&runtimes))
}

/// Refuses patterns: some runtimes support none, and the mirror could not tell which registry a
/// request is for.
fn registry(text: &str) -> Result<RegistryName, Invalid> {
    if text.contains('*') {
        let why = "is a pattern, which not all runtimes support: containerd and k3s use the mirror for every \
                   registry anyway; for Podman and CRI-O, name each registry that you use";
        return Err(Invalid::new("registry name", why));
    }
    text.parse()
}

/// Accepts `http://host:port` and `https://host:port`, which mean the same.
fn mirror_url(text: &str) -> Result<String, Invalid> {
    match text.strip_prefix("https://") {
        Some(rest) => darner_setup::mirror_url(&format!("http://{rest}")),
        None => darner_setup::mirror_url(text),
    }
}

impl SetupArgs {
    /// The choices of this run: the `earlier` ones without those of `--forget`, and its own flags.
    fn added_to(
        &self,
        mut earlier: SetupChoices,
        session: &SetupRun,
    ) -> Result<SetupChoices, String> {
        // Scripts repeat their command, so a name that is already forgotten is no error. A word is
        // more likely a mistyped flag.
        let mut unknown = self.forget.iter().filter_map(|it| it.unknown_to(&earlier));
        if let Some(word) = unknown.find(|it| !it.as_str().contains(['.', ':'])) {
            return Err(format!(
                "--forget {word} names no choice of an earlier run; `darner setup --dry-run` lists them"
            ));
        }
        for choice in &self.forget {
            earlier.forget(choice);
        }
        let choices = earlier.with(SetupChoices {
            mirror: self.mirror.clone(),
            tls: (self.tls || self.no_tls).then_some(self.tls),
            ca: (self.ca.as_ref()).map(|it| std::path::absolute(it).unwrap_or_else(|_| it.clone())),
            registries: self.registry.clone(),
            same_for_all: self.same_for_all.clone(),
            only: self.only,
            held_tags: self.held_tags,
            adopt: self.adopt,
            discard_unpacked_layers: self.discard_unpacked_layers,
            fast_unpack: self.fast_unpack,
            fast_unpack_for_docker: self.fast_unpack
                && self.run.runtime.contains(&RuntimeChoice::Docker),
            no_runtime_content: self.no_runtime_content,
            is_for_other_root: !session.is_of_running_host(),
        });
        if choices.only && choices.named_registries().is_empty() {
            return Err("--only needs a registry: name one with --registry, or drop --only with --forget only".to_owned());
        }
        Ok(choices)
    }
}

impl SetupRunArgs {
    fn session(&self) -> SetupRun {
        SetupRun::new(self.root.clone(), self.dry_run)
    }
}

fn print_report(output: OutputFormat, done: Result<SetupReport, SetupError>) -> ExitCode {
    match done {
        Ok(report) => {
            let exit_code = match output {
                OutputFormat::Text => result(format_args!("{report}")),
                OutputFormat::Json => result(format_args!("{}\n", report.json())),
            };
            if let Some(refused) = report.refusal() {
                say(format_args!(
                    "error: refused: {refused}; see the reasons above"
                ));
                ExitCode::FAILURE
            } else if report.would_change() {
                ExitCode::from(WOULD_CHANGE)
            } else {
                exit_code
            }
        }
        Err(error) => {
            say_lines(format_args!("error: {}", with_causes(&error)));
            ExitCode::from(error.exit_status())
        }
    }
}
