//! Tells the manager what this node would give other nodes in an outage, by the rules that decide
//! pulls. It reads only memory, and counts as no use of any record.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use darner_mirror_store::{ContentStore, RepositoryRecords, TagRecord};
use darner_mirror_upstream::{referrers_subject, serves_models};
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::oci::Platform;
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::holdings::{HeldBlobMask, ImageFacts, MAX_RUNTIME_IMAGES};
use darner_proto_reports::outage::report::{
    ImageStanding, MAX_REPORT_BYTES, OutageReport, PlatformStanding, RepositoryStanding,
    StandingKind, TagStanding,
};
use darner_proto_reports::outage::runtimes::RuntimeCovers;

use super::RuntimeView;
use super::holder::HolderRules;
use crate::ContentService;
use crate::held_manifest::HeldManifest;

/// An index, an index in it, and an image.
const MAX_DEPTH: usize = 3;

struct ReportScan<'a> {
    service: &'a ContentService,
    public: &'a ContentStore,
    rules: Option<HolderRules<'a>>,
    runtime: Arc<RuntimeView>,
    stored: &'a HashMap<Digest, HeldManifest>,
    private_links: HashMap<Digest, Vec<Arc<Repository>>>,
    /// Those of which the public store has records, which may have come from a seed.
    recorded_registries: HashSet<RegistryName>,
}

/// A repository's records under one kind of rules.
#[derive(Default)]
struct KnownNames {
    manifests: BTreeSet<Digest>,
    tags: BTreeMap<Tag, TagRecord>,
    /// The tags whose records are containerd's.
    of_runtime: HashSet<Tag>,
    withdrawn: Vec<(Reference, u64)>,
    /// Its position among the most recently used repositories.
    rank: usize,
}

/// The image of one platform.
struct HeldPlatform<'a> {
    digest: Digest,
    /// `None` for an alternative whose manifest this node lacks.
    image: Option<&'a ImageFacts>,
    /// Empty unless an index names the platform.
    name: String,
    /// The manifests from the root to this one.
    path: Vec<Digest>,
}

#[derive(Default)]
struct KnownRepositories(BTreeMap<(StandingKind, Repository), KnownNames>);

impl ContentService {
    /// `stored` has the parsed manifests of both stores. Blocks.
    pub fn outage_report(
        &self,
        stored: &HashMap<Digest, HeldManifest>,
        imports: Vec<RepositoryRecords>,
        runtime_covers: RuntimeCovers,
    ) -> OutageReport {
        let rules = HolderRules::of(self);
        let private = rules.as_ref().map(|rules| rules.private.store());
        let scan = ReportScan {
            service: self,
            public: &self.0.public.parts().store,
            runtime: self.0.outage.runtime(),
            stored,
            private_links: private.map(|it| it.links_in(|_| true)).unwrap_or_default(),
            recorded_registries: self.0.public.parts().store.registries(),
            rules,
        };
        let mut names = KnownRepositories::default();
        names.add_records(StandingKind::Imported, imports);
        if let Some(private) = private {
            names.add_store(StandingKind::Private, private);
        }
        names.add_store(StandingKind::Public, scan.public);
        scan.add_runtime_names(&mut names);
        let mut names = Vec::from_iter(names.0);
        names.retain(|((_, repository), _)| !serves_models(&repository.registry));
        // A report that is too large keeps the most recently used repositories.
        names.sort_by_key(|(_, names)| names.rank);
        let standing = |((kind, repository), names)| scan.standing(repository, kind, names);
        let repositories = Vec::from_iter(names.into_iter().map(standing));
        let entries = self.0.outage.0.entries.borrow().clone();
        let mut report = OutageReport {
            open_in_outage: entries.open_in_outage,
            assume_down: entries.assume_down,
            answers_claims: true,
            has_gossip: self.0.outage.0.has_gossip,
            unnamed: scan.unnamed(&repositories),
            repositories,
            is_truncated: false,
            runtime_covers,
            takes_tags_from_mirrors: !self.0.resolver.takes_tags_only_from_seeds(),
        };
        report.fit(MAX_REPORT_BYTES);
        report
    }
}

impl KnownRepositories {
    fn of(&mut self, kind: StandingKind, repository: Repository) -> &mut KnownNames {
        self.0.entry((kind, repository)).or_default()
    }

    fn add_records(&mut self, kind: StandingKind, records: Vec<RepositoryRecords>) {
        for (rank, records) in records.into_iter().enumerate() {
            let names = self.of(kind, records.repository);
            names.rank = rank;
            names.manifests.extend(records.manifests);
            names.tags.extend(records.tags);
        }
    }

    fn add_store(&mut self, kind: StandingKind, store: &ContentStore) {
        self.add_records(kind, store.repositories());
        for (repository, target, at_ms) in store.withdrawals() {
            let names = self.of(kind, repository);
            // Clients ask for many signatures and lists that do not exist.
            if let Some(ResolveTarget::Manifest(name)) = target
                && !name.to_string().starts_with("sha256-")
            {
                names.withdrawn.push((name, at_ms));
            }
        }
    }
}

impl ReportScan<'_> {
    /// An image of containerd counts as private until the registry has given it to an anonymous
    /// request.
    fn add_runtime_names(&self, known: &mut KnownRepositories) {
        for ((repository, reference), named) in &self.runtime.names {
            let public = known.0.get(&(StandingKind::Public, repository.clone()));
            let public = public.filter(|_| self.public.public_since(repository).is_some());
            let is_public =
                |digest: &Digest| public.is_some_and(|it| it.manifests.contains(digest));
            let Some(digest) = named
                .as_ref()
                .map(|it| it.digest)
                .filter(|it| !is_public(it))
            else {
                continue;
            };
            let names = known.of(StandingKind::Private, repository.clone());
            names.manifests.insert(digest);
            if let Reference::Tag(tag) = reference
                && let Some(named) = self
                    .runtime
                    .newer_tag((repository, tag), names.tags.get(tag))
            {
                names.tags.insert(tag.clone(), named);
                names.of_runtime.insert(tag.clone());
            }
        }
    }

    fn standing(
        &self,
        repository: Repository,
        kind: StandingKind,
        names: KnownNames,
    ) -> RepositoryStanding {
        let mut standing = RepositoryStanding::new(repository.clone(), kind);
        let (service, resolver) = (self.service, &self.service.0.resolver);
        match kind {
            StandingKind::Public => {
                standing.public_ms = self.public.public_since(&repository).unwrap_or(0);
                standing.until_ms = resolver.served_until_ms(&repository, None);
                standing.refused_ms = resolver.withdrawn_at(&repository, None).unwrap_or(0);
                standing.seeds_decline = service.0.public.parts().swarm.seeds_decline(&repository);
            }
            StandingKind::Private => {
                let (rules, registry) = (self.rules.as_ref(), &repository.registry);
                standing.is_kept_on_node =
                    rules.is_none_or(|it| !it.private.sharing.is_shared(registry));
                let upstream = resolver.upstreams().get(registry);
                let is_relayed =
                    resolver.has_seeds(&repository) && self.recorded_registries.contains(registry);
                standing.is_never_answered =
                    !is_relayed && upstream.is_none_or(|it| !service.is_answered_by(&it));
                if standing.is_never_answered || !service.opens_in_outage(&repository) {
                    standing.until_ms = 0;
                }
            }
            StandingKind::Imported => {}
        }
        let mut roots = self.roots(names.manifests.iter());
        for (tag, record) in &names.tags {
            if referrers_subject(tag).is_none() {
                let mut reported = self.tag(&standing, tag, record);
                reported.vouches &= !names.of_runtime.contains(tag);
                standing.tags.push(reported);
                // A tag may name one platform of an index. An owner has the record without the
                // image.
                roots.extend(
                    names
                        .manifests
                        .get(&record.digest)
                        .filter(|it| self.manifest(it).is_some()),
                );
            }
        }
        standing.images = Vec::from_iter(roots.iter().map(|root| self.image(&standing, *root)));
        standing.withdrawn = names.withdrawn;
        standing
    }

    fn tag(&self, standing: &RepositoryStanding, tag: &Tag, record: &TagRecord) -> TagStanding {
        let (repository, resolver) = (&standing.repository, &self.service.0.resolver);
        let mut reported = TagStanding {
            tag: tag.clone(),
            digest: record.digest,
            confirmed_ms: record.checked_ms,
            renewed_ms: 0,
            until_ms: standing.until_ms,
            vouches: false,
            is_blocked: self.service.0.blocked.tag(repository, tag),
            hides_public: false,
        };
        match (standing.kind, &self.rules) {
            (StandingKind::Public, _) => {
                reported.until_ms = resolver.served_until_ms(repository, Some((tag, record)));
                reported.renewed_ms = self.public.tag_renewed_at(repository, tag).unwrap_or(0);
                reported.vouches = self.public.tag_vouches(repository, tag);
            }
            (StandingKind::Private, Some(rules)) if rules.serves_stale_tags(repository) => {
                reported.vouches = rules.private.store().tag_vouches(repository, tag);
                reported.hides_public = rules.private.store().tag_hides_public(repository, tag);
            }
            (StandingKind::Private, _) => reported.until_ms = 0,
            (StandingKind::Imported, _) => {}
        }
        reported
    }

    fn manifest(&self, digest: &Digest) -> Option<&HeldManifest> {
        self.stored
            .get(digest)
            .or_else(|| self.runtime.manifests.get(digest))
    }

    /// Those of the manifests that this node has, and that none of the others lists.
    fn roots<'d>(&self, manifests: impl Iterator<Item = &'d Digest>) -> BTreeSet<Digest> {
        let (mut roots, mut listed) = (BTreeSet::new(), HashSet::new());
        for digest in manifests {
            match self.manifest(digest) {
                Some(HeldManifest::Index(entries)) => {
                    listed.extend(entries.iter().map(|entry| entry.0))
                }
                Some(HeldManifest::Image(_)) => {}
                Some(HeldManifest::Other) | None => continue,
            }
            roots.insert(*digest);
        }
        roots.retain(|digest| !listed.contains(digest));
        roots
    }

    /// The runnable images at or below `digest` of which this node has more than the manifest, and
    /// their alternatives, which another runtime may choose. `above` leads from the root to it.
    fn platforms(&self, digest: Digest, name: String, above: &[Digest]) -> Vec<HeldPlatform<'_>> {
        let path = [above, &[digest]].concat();
        match self.manifest(&digest) {
            Some(HeldManifest::Image(image)) => {
                let config = image.blobs.iter().find(|blob| blob.config);
                let mut ends = config.into_iter().chain(image.blobs.last());
                let is_begun = ends.any(|blob| self.is_held(StandingKind::Private, &blob.digest));
                Vec::from_iter(is_begun.then_some(HeldPlatform {
                    digest,
                    image: Some(image),
                    name,
                    path,
                }))
            }
            Some(HeldManifest::Index(entries)) if path.len() < MAX_DEPTH => {
                let name = |platform: Option<&Platform>| {
                    platform.map(ToString::to_string).unwrap_or_default()
                };
                let mut children =
                    BTreeMap::from_iter(entries.iter().rev().map(|it| (it.0, it.1.as_ref())));
                children.retain(|_, platform| !platform.is_some_and(Platform::is_attestation));
                let (mut found, mut begun) = (Vec::new(), Vec::new());
                children.retain(|child, platform| {
                    let below = self.platforms(*child, name(*platform), &path);
                    begun.extend(platform.filter(|_| !below.is_empty()));
                    let is_missing = below.is_empty();
                    found.extend(below);
                    is_missing
                });
                children.retain(|_, platform| {
                    platform.is_some_and(|it| begun.iter().any(|begun| it.is_alike(begun)))
                });
                found.extend(children.into_iter().map(|(digest, platform)| HeldPlatform {
                    digest,
                    image: match self.manifest(&digest) {
                        Some(HeldManifest::Image(image)) => Some(image),
                        _ => None,
                    },
                    name: name(platform),
                    path: [&path[..], &[digest]].concat(),
                }));
                found
            }
            _ => Vec::new(),
        }
    }

    fn image(&self, standing: &RepositoryStanding, root: Digest) -> ImageStanding {
        let (service, mut platforms) = (self.service, Vec::new());
        let mut is_blocked = service.is_repository_blocked(&standing.repository);
        for HeldPlatform {
            digest,
            image,
            name,
            path,
        } in self.platforms(root, String::new(), &[])
        {
            let Some(image) = image else {
                let none = HeldBlobMask::of([false]);
                platforms.push(PlatformStanding {
                    digest,
                    name,
                    blobs: 1,
                    held: none.clone(),
                    open: none,
                });
                continue;
            };
            // Another node may give out the index.
            let mut own = path.iter().skip(usize::from(path.len() > 1));
            let is_open = own.all(|it| self.opens_manifest(standing, it));
            let blobs = || image.blobs.iter().map(|blob| &blob.digest);
            is_blocked |= blobs().chain(&path).any(|it| service.is_blocked(it));
            platforms.push(PlatformStanding {
                digest,
                name: if name.is_empty() {
                    image.platform.clone()
                } else {
                    name
                },
                blobs: image.blobs.len(),
                held: HeldBlobMask::of(blobs().map(|blob| self.is_held(standing.kind, blob))),
                open: HeldBlobMask::of(
                    blobs().map(|blob| is_open && self.opens_blob(standing, blob)),
                ),
            });
        }
        let is_in_use = if self.runtime.has_folder() {
            self.runtime.has(&root)
        } else {
            service.0.public.parts().swarm.me().role != Role::Seed
        };
        ImageStanding {
            digest: root,
            is_open: self.opens_manifest(standing, &root),
            is_blocked: is_blocked || service.is_blocked(&root),
            is_preloaded: self.runtime.has(&root)
                && self.runtime.labels(&root).is_empty()
                && self.links(&root).next().is_none(),
            is_in_use: is_in_use && !platforms.is_empty(),
            platforms,
        }
    }

    fn links(&self, digest: &Digest) -> impl Iterator<Item = &Repository> {
        let links = self.private_links.get(digest);
        links.into_iter().flatten().map(|it| &**it)
    }

    fn is_held(&self, kind: StandingKind, digest: &Digest) -> bool {
        let in_private =
            || self.runtime.has(digest) || self.service.private_size_of(digest).is_some();
        self.public.size_of(digest).is_some() || kind == StandingKind::Private && in_private()
    }

    fn opens_manifest(&self, standing: &RepositoryStanding, digest: &Digest) -> bool {
        let registry = &standing.repository.registry;
        match standing.kind {
            StandingKind::Private => {
                let rules = self.rules.as_ref().filter(|_| standing.until_ms > 0);
                rules.is_some_and(|it| it.content(registry, digest, self.links(digest)).is_some())
            }
            kind => self.is_held(kind, digest) && self.opens_blob(standing, digest),
        }
    }

    fn opens_blob(&self, standing: &RepositoryStanding, digest: &Digest) -> bool {
        match standing.kind {
            StandingKind::Public => self
                .public
                .may_be_sent_by(&standing.repository.registry, digest),
            StandingKind::Private => {
                self.opens_manifest(standing, digest) || self.service.public_blob(digest).is_some()
            }
            StandingKind::Imported => true,
        }
    }

    /// The images that containerd has built, loaded or pulled past the mirror since this process
    /// started.
    fn unnamed(&self, repositories: &[RepositoryStanding]) -> Vec<Digest> {
        let images = repositories.iter().flat_map(|it| &it.images);
        let known: HashSet<_> = images
            .flat_map(|it| it.platforms.iter().map(|it| it.digest))
            .collect();
        let is_unnamed = |root: &Digest| {
            let platforms = self.platforms(*root, String::new(), &[]);
            platforms.iter().any(|it| !known.contains(&it.digest))
        };
        let roots = self.roots(self.runtime.manifests.keys());
        roots
            .into_iter()
            .filter(|root| !self.runtime.dangling.contains(root))
            .filter(is_unnamed)
            .take(MAX_RUNTIME_IMAGES)
            .collect()
    }
}
