//! The commands that start a daemon and show its log, for advice. They depend on what runs it.

/// The Helm chart sets this variable in the members' pods. Kubernetes' own variables would not do,
/// because any pod may administer a cluster that runs outside Kubernetes.
const NAMESPACE_VARIABLE: &str = "MD99_POD_NAMESPACE";
/// The value of this label is the name of the pod's member.
const MEMBER_LABEL: &str = "md99.io/member";

/// What runs the cluster's daemons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Supervisor {
    Systemd,
    Kubernetes { namespace: String },
}

impl Supervisor {
    /// Kubernetes in a member's pod, and otherwise systemd.
    pub fn current() -> Self {
        match std::env::var(NAMESPACE_VARIABLE) {
            Ok(namespace) if !namespace.is_empty() => Self::Kubernetes { namespace },
            _ => Self::Systemd,
        }
    }

    /// How to bring back the daemon that systemd would run as `unit` on `host`. Kubernetes starts
    /// a pod itself, so the advice there is to find what prevents that. Without `member`, it covers
    /// every member.
    pub fn start(&self, unit: &str, host: &str, member: Option<&str>) -> String {
        match self {
            Self::Systemd => format!("run `systemctl start {unit}` on {host}"),
            Self::Kubernetes { namespace } => format!(
                "find the cause with `{}`",
                kubectl(namespace, "describe pods", member)
            ),
        }
    }

    /// How to regain the quorum.
    pub fn start_voters(&self) -> String {
        let start = self.start("md99-node", "stopped nodes", None);
        match self {
            Self::Systemd => format!("{start}, start the witnesses, and check the network"),
            Self::Kubernetes { .. } => format!("{start}, and check the network"),
        }
    }

    /// How to read the log of the member's daemon.
    pub fn read_log(&self, unit: &str, member: &str) -> String {
        match self {
            Self::Systemd => format!("read `journalctl -u {unit}` on {member}"),
            Self::Kubernetes { namespace } => format!(
                "read `{}`",
                kubectl(namespace, "logs --tail=-1", Some(member))
            ),
        }
    }

    /// The command that shows the log of a daemon whose member is unknown.
    pub fn log_command(&self, unit: &str) -> String {
        match self {
            Self::Systemd => format!("journalctl -u {unit}"),
            Self::Kubernetes { namespace } => all_logs(namespace),
        }
    }

    /// The command that shows the log's lines with these words.
    pub fn search_command(&self, words: &str) -> String {
        match self {
            Self::Systemd => format!("journalctl -g '{words}'"),
            Self::Kubernetes { namespace } => format!("{} | grep '{words}'", all_logs(namespace)),
        }
    }
}

/// With a selector, `kubectl logs` prints only ten lines by default.
fn all_logs(namespace: &str) -> String {
    kubectl(namespace, "logs --tail=-1 --prefix", None)
}

fn kubectl(namespace: &str, verb: &str, member: Option<&str>) -> String {
    let value = member.map(|name| format!("={name}")).unwrap_or_default();
    format!("kubectl -n {namespace} {verb} -l {MEMBER_LABEL}{value}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_in_a_pod_names_kubectl_with_the_namespace_and_the_member() {
        let pod = Supervisor::Kubernetes {
            namespace: "storage".into(),
        };
        assert_eq!(
            pod.start("md99-node", "w1", Some("w1")),
            "find the cause with `kubectl -n storage describe pods -l md99.io/member=w1`"
        );
        assert_eq!(
            pod.read_log("md99-gateway", "w1"),
            "read `kubectl -n storage logs --tail=-1 -l md99.io/member=w1`"
        );
        assert_eq!(
            pod.search_command("cannot renew"),
            "kubectl -n storage logs --tail=-1 --prefix -l md99.io/member | grep 'cannot renew'"
        );
    }
}
