# Values for the install with the least to approve. docs/security.md compares it with the default.
#
# A mirror's pod has at most seven host paths and no access to containerd's socket, and Darner has no permission for events.
# Nodes still share public and private images, and cover a registry outage. You give up the following:
# - Fast unpacking, and the reports on how long pods wait.
# - Events such as MirrorDegraded. `darner status` still lists the degraded nodes.
# - The search for containerd's directories. The pod mounts those of one runtime: k3s, RKE2 or k0s if all nodes run it, or if
#   you add its values file. If config_path is not the usual certs.d, set mirror.containerd.certsDir.
# - New CA certificates in a node's trust store or in /etc/docker/certs.d count only after its mirror's pod has restarted.
#
# Later upgrades keep the profile, also without this file. To leave it, set profile=default, and the two values below to true.
profile: restricted
fastUnpack: { enabled: false }
pullEvents: { enabled: false }
