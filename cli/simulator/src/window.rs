//! Downloads into windows, and their clients.

use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_piece_planner::download::{
    DownloadAction, DownloadEvent, DownloadState, RuntimeLayer, WindowPlan, WindowRole,
};
use darner_mirror_piece_planner::window_memory::WindowClaim;
use darner_proto::id::Role;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, Outcome};

use crate::node::{ContentId, Download, SimNode, SimOffer};
use crate::world::{SimEvent, SimPendingWork, World};

impl World {
    /// Whether a client's request starts a download into the store.
    pub(crate) fn stores(&self, host: u32, content: ContentId) -> bool {
        let node = &self.nodes[host as usize];
        if !node.has_room || !self.plan.has_containerd {
            return node.has_room;
        }
        let layer = RuntimeLayer {
            size: self.contents[usize::from(content)].geometry.size(),
            is_backed: true,
            has_seed: !self.plan.is_private
                && node.owners.iter().any(|owner| owner.role == Role::Seed),
        };
        // The scheduler has not heard of a download that has just begun.
        let known_before = self.queue.now.saturating_sub(self.plan.latency.0);
        let is_found = |other: &&SimNode| {
            let download = other
                .downloads
                .get(&content)
                .filter(|_| layer.suits_first_rollout());
            other.gone.is_none()
                && (other.stored.contains(&content)
                    || download.is_some_and(|it| it.began <= known_before))
        };
        !layer.spares_copy(self.nodes.iter().filter(is_found).map(|other| &other.host))
    }

    pub(crate) fn is_window(&self, host: u32, content: ContentId) -> bool {
        self.nodes[host as usize]
            .downloads
            .get(&content)
            .is_some_and(|it| it.is_window)
    }

    pub(crate) fn give_way_to_store(&mut self, host: u32, content: ContentId) {
        self.leave_swarm(host, content, Outcome::Abandoned);
        if self.nodes[host as usize].has_room {
            self.begin_download(host, content, None, false);
        }
        self.pull_next_layers(host);
    }

    /// The client asks for the pieces from `first` on.
    pub(crate) fn begin_window(&mut self, host: u32, content: ContentId, first: u32) {
        let described = &mut self.contents[usize::from(content)];
        described.reset_host(host);
        let (id, geometry, source) = (described.task, described.geometry, described.source.clone());
        let (node, none) = (
            &mut self.nodes[host as usize],
            PieceSet::empty(geometry.pieces()),
        );
        let mut task = DownloadState::new(
            Default::default(),
            id,
            node.host.id.clone(),
            none.clone(),
            geometry,
            vec![source.clone().into()],
        );
        task.set_location(&node.host);
        let pieces = first..geometry.pieces();
        // The model has no queue for memory.
        let length = node
            .window_memory
            .claim(
                content.into(),
                WindowClaim::first(geometry, &pieces),
                u64::MAX,
            )
            .max(1);
        let mut actions: Vec<DownloadAction> = task.start_in_window(WindowPlan {
            role: WindowRole::Member,
            pieces,
            length,
            parents: Vec::new(),
            owners: node.owners.clone(),
            can_store: node.has_room,
        });
        actions.extend(task.apply(
            Default::default(),
            DownloadEvent::WindowBacked(self.plan.has_containerd),
        ));
        let join = Join {
            task: id,
            size: geometry.size(),
            repositories: Vec::from_iter((!self.plan.is_private).then_some(source)),
            held: task.held().clone(),
            lease: None,
            window: task.window().map(|window| window.position),
        };
        node.downloads.insert(
            content,
            Download {
                cursor: Some(first),
                is_window: true,
                first_piece: first,
                window_length: length,
                ..Download::new(task, self.queue.now)
            },
        );
        node.offers.insert(content, SimOffer::new(none, false));
        self.todo
            .push_back(SimPendingWork::Input(host, SessionInput::Join(join)));
        self.task_decided(host, content, actions);
        self.report_download_count(host);
    }

    /// Applies the window's extent, and lets its client read. Runs after each event of the
    /// download.
    pub(crate) fn follow_window(&mut self, host: u32, content: ContentId) -> Option<()> {
        let geometry = self.contents[usize::from(content)].geometry;
        let node = &mut self.nodes[host as usize];
        let download = node.downloads.get_mut(&content)?;
        let window = download.task.window()?;
        node.offers
            .get_mut(&content)?
            .held
            .remove_range(0..window.position.first_kept);
        let has_piece = download
            .cursor
            .is_some_and(|piece| download.task.held().contains(piece));
        let starts_reading = has_piece && !std::mem::replace(&mut download.is_client_busy, true);
        let length = node
            .window_memory
            .claim(content.into(), WindowClaim::of(geometry, &window), u64::MAX)
            .max(1);
        let is_resized = std::mem::replace(&mut download.window_length, length) != length;
        let is_slow = window.position.has_slow_client;
        let is_news = std::mem::replace(&mut download.has_slow_client, is_slow) != is_slow;
        let exchanges = download.exchanges.clone();
        if starts_reading {
            self.begin_client_read(host, content, geometry.piece_length());
        }
        for (_, exchange) in exchanges {
            self.continue_read(exchange);
        }
        if is_resized {
            self.task_event(host, content, DownloadEvent::WindowLength(length));
        }
        if is_news {
            self.frame(host, content, true);
        }
        Some(())
    }

    fn begin_client_read(&mut self, host: u32, content: ContentId, bytes: u64) {
        let takes = self.nodes[host as usize]
            .client_rate
            .map_or(0, |rate| bytes * 1_000_000_000 / rate);
        let written_at = self.write(host, if self.plan.has_containerd { bytes } else { 0 });
        let at = written_at.unwrap_or(0).max(self.queue.now + takes);
        self.queue.at(at, SimEvent::ClientRead(host, content));
    }

    /// The client has read one more piece.
    pub(crate) fn client_read(&mut self, host: u32, content: ContentId) -> Option<()> {
        let download = self.nodes[host as usize]
            .downloads
            .get_mut(&content)
            .filter(|it| it.is_client_busy)?;
        let read = download.cursor?;
        assert!(
            download.task.window()?.in_memory.contains(&read),
            "the client's piece is not in memory"
        );
        let piece = Some(read + 1).filter(|next| *next < download.task.held().pieces());
        (download.cursor, download.is_client_busy) = (piece, false);
        let is_kept = self.plan.has_containerd && download.first_piece == 0;
        self.task_event(
            host,
            content,
            DownloadEvent::Cursor {
                reader: DownloadState::WINDOW_READER,
                piece,
            },
        );
        if piece.is_none() {
            if is_kept {
                self.keep_in_runtime(host, content);
            }
            self.layer_pulled(host, content);
        }
        Some(())
    }

    fn keep_in_runtime(&mut self, host: u32, content: ContentId) {
        let node = &mut self.nodes[host as usize];
        node.downloads.remove(&content);
        node.window_memory.release(content.into());
        self.hold(host, content);
        self.frame(host, content, true);
    }

    /// The store cancels the host's downloads, and their clients resume.
    pub(crate) fn fill_disk(&mut self, host: u32) {
        if !std::mem::take(&mut self.nodes[host as usize].has_room) {
            return;
        }
        let downloads = self.nodes[host as usize].downloads.iter();
        let running: Vec<_> = downloads
            .filter(|(_, it)| !it.is_window)
            .map(|(content, it)| (*content, it.cursor.unwrap_or(0)))
            .collect();
        for (content, first) in running {
            self.leave_swarm(host, content, Outcome::Failed);
            self.begin_window(host, content, first);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{number, run};

    /// The median seconds, and the copies from upstream.
    fn pull(flags: &str) -> (f64, f64) {
        let report = run(&format!(
            "--in-order --peers 6 --seeds 2 --size 320MB --link 50MB/s {flags}"
        ));
        assert!(report.is_complete(), "{flags}");
        (
            number(&report, "/completion_s/p50"),
            number(&report, "/upstream_ratio"),
        )
    }

    #[test]
    fn full_nodes_are_nearly_as_fast_as_nodes_with_room_and_read_one_copy() {
        for image in [
            "--layers 3",
            "--private --join 500ms",
            "--private --join 5s --containerd",
        ] {
            let ((usual, _), (full, copies)) =
                (pull(image), pull(&format!("{image} --fault full=100%")));
            assert!(
                full <= 1.25 * usual && copies <= 1.01,
                "{image}: {full} s for {usual}, {copies} copies"
            );
        }
    }

    /// The median time with containerd, over that of nodes that only store.
    fn over_stores(flags: &str) -> f64 {
        let seconds = |runtime| {
            number(
                &run(&format!("--in-order --seeds 2 {flags} {runtime}")),
                "/completion_s/p50",
            )
        };
        seconds("--containerd") / seconds("")
    }

    #[test]
    fn windows_keep_up_with_stores_if_nodes_start_late_or_send_slowly() {
        for (flags, most) in [
            ("--peers 12 --join 2750ms", 1.25),
            ("--peers 20 --fault slow=20%*0.1", 1.4),
        ] {
            let ratio = over_stores(&format!("--size 550MB {flags}"));
            assert!(ratio <= most, "{flags}: {ratio}");
        }
    }

    #[test]
    fn only_a_node_that_stores_beside_containerd_pays_for_two_writes() {
        let flags = "--peers 1 --size 100MB --store 50MB/s";
        let (behind_seed, alone) = (
            over_stores(flags),
            over_stores(&format!("{flags} --private")),
        );
        assert!(behind_seed < 1.1 && alone > 1.9, "{behind_seed}, {alone}");
    }

    #[test]
    fn a_slow_client_holds_up_no_other_node_and_costs_one_copy_at_most() {
        for (runtime, most) in [("", 2.1), ("--containerd", 1.1)] {
            let flags = format!("--private --fault full=100% {runtime}");
            let (usual, _) = pull(&flags);
            for seed in 1..=6 {
                let (seconds, copies) = pull(&format!(
                    "{flags} --seed {seed} --fault slow-clients=17%*5MB/s"
                ));
                assert!(
                    seconds <= usual + 2.5 && copies <= most,
                    "{runtime} {seed}: {seconds} s for {usual}, {copies} copies"
                );
            }
        }
    }
}
