//! Puts members' names into sentences of the data path and of raft, which know members only by
//! their numbers.

use proto_base::id::NodeId;

use super::{ClusterView, ObjectKind, Refusal, SessionReport};

/// Replaces each `node N` by the name of that member, if it has one.
fn with_names<'a>(text: &str, name_of: impl Fn(NodeId) -> Option<&'a str>) -> String {
    const WORD: &str = " node ";
    let mut parts = text.split(WORD);
    let mut named = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_at(
            part.find(|it: char| !it.is_ascii_digit())
                .unwrap_or(part.len()),
        );
        let is_word = !rest.starts_with(|it: char| it.is_alphanumeric() || it == '-');
        let name = if is_word {
            number.parse().ok().and_then(|id| name_of(NodeId(id)))
        } else {
            None
        };
        match name {
            Some(name) => named.extend([" ", name, rest]),
            None => named.extend([WORD, part]),
        }
    }
    named
}

impl ClusterView {
    /// `text` with the members' names in place of their numbers.
    #[doc(hidden)]
    pub fn with_names(&self, text: &str) -> String {
        with_names(text, |id| {
            self.member(id).map(|member| member.name.as_str())
        })
    }
}

impl Refusal {
    /// Names the members in a refusal of a placement. Raft stores it with their numbers.
    #[doc(hidden)]
    pub fn name_members<'a>(&mut self, name_of: impl Fn(NodeId) -> Option<&'a str>) {
        match self {
            Self::NoSpace { place, .. } => *place = with_names(place, name_of),
            Self::Invalid { what, why } if what == "plan" => *why = with_names(why, name_of),
            Self::NotFound {
                kind: ObjectKind::Pool,
                name,
            } => {
                if let Some((number, pool)) = name.split_once('/')
                    && let Some(node) = number.parse().ok().and_then(|id| name_of(NodeId(id)))
                {
                    *name = format!("{pool} on {node}");
                }
            }
            _ => {}
        }
    }
}

impl SessionReport {
    /// The report with the members' names in place of their numbers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_names(mut self, view: &ClusterView) -> Self {
        let waits = self
            .mirrors
            .iter_mut()
            .filter_map(|mirror| mirror.waiting.as_mut());
        let causes = self
            .reasons
            .iter_mut()
            .flat_map(|reason| [Some(&mut reason.cause), reason.next.as_mut()]);
        let sentences = self
            .warnings
            .iter_mut()
            .chain(&mut self.blocked)
            .chain(&mut self.locked);
        for text in waits.chain(causes.flatten()).chain(sentences) {
            *text = view.with_names(text);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_placement_names_its_node() {
        for mut refusal in [
            Refusal::NoSpace {
                place: "pool a of node 3".into(),
                wanted: 2,
                available: 1,
            },
            Refusal::invalid("plan", "the mirror cannot take a replica on node 3"),
            Refusal::not_found(ObjectKind::Pool, "3/a"),
        ] {
            refusal.name_members(|id| (id == NodeId(3)).then_some("server"));
            assert!(refusal.to_string().contains(" server"), "{refusal}");
        }
    }

    #[test]
    fn only_the_number_of_a_known_member_becomes_a_name() {
        let named = |text| with_names(text, |id| (id == NodeId(3)).then_some("server3"));
        assert_eq!(
            named("for replica 7 on node 3 (no answer)"),
            "for replica 7 on server3 (no answer)"
        );
        assert_eq!(
            named("a write that node 3 was to relay to node 3"),
            "a write that server3 was to relay to server3"
        );
        for kept in [
            "on node 4",
            "on node 33",
            "on node 3rd",
            "on node 3-a",
            "the node cannot",
            "on node ",
        ] {
            assert_eq!(named(kept), kept);
        }
    }
}
