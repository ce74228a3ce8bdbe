//! Sends a request to one node after another, for this client, the shell and the tools.
//!
//! Each node gets the request at most once, and none gets it after [`Resend`] has forbidden another attempt.
//! Nodes that are not ready are tried later, because a statement such as `DROP DATABASE` may be the remedy.
//! Servers that do not identify themselves are tried last, because a proxy may have removed the header.
//! When to probe a node, and which node to remember, is up to the caller's [`Policy`].

use std::cmp::Reverse;
use std::collections::VecDeque;

use crate::resend::Resend;

/// The result of a probe, from the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// The response may come from some other web server.
    Unidentified,
    NotReady,
    Ready,
}

/// What an error says about the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node is unreachable, or cannot serve.
    Unavailable,
    /// The request was abandoned at a node that may still execute it.
    Hung,
    /// Some other web server would respond like this, without executing the request.
    MaybeWrongServer,
    /// The user has canceled the request.
    Interrupted,
    /// Nothing: any node would respond like this.
    Request,
}

/// The decisions in which the users of [`try_nodes`] differ.
pub trait Policy {
    type Error;

    fn fault(error: &Self::Error) -> Fault;

    /// Probes a node if needed. Returns `None` if it gets the request now, or else its health, at which it is
    /// offered again. `expected` is that health, and `Ready` the first time. Fails if the node is skipped.
    fn admit(&self, index: usize, resend: Resend, expected: Health) -> Result<Option<Health>, Self::Error>;

    /// Called whenever the request moves on from a node.
    fn leave_node(&self) {}
}

/// How a request has ended. Nodes are given by their index.
#[derive(Debug, PartialEq)]
pub enum Outcome<T, E> {
    /// The result does not depend on the node.
    Finished(usize, Result<T, E>),
    /// The node has failed, and may have executed a request that cannot be resent.
    InDoubt(usize, E),
    /// Each node has failed. The list is in the order of the failures, and is never empty.
    Exhausted(Vec<(usize, E)>),
}

/// Calls `request` with one index of `nodes` at a time, until that node serves it or `resend` forbids another
/// attempt. `nodes` must not be empty.
pub fn try_nodes<P: Policy, T>(
    policy: &P,
    nodes: impl Iterator<Item = usize>,
    resend: Resend,
    request: impl Fn(usize) -> Result<T, P::Error>,
) -> Outcome<T, P::Error> {
    let count_max = if resend == Resend::Never { 1 } else { usize::MAX };
    // Each node is queued with the health at which it is accepted.
    let mut queue: VecDeque<_> = nodes.take(count_max).map(|index| (index, Health::Ready)).collect();
    let (has_choice, mut failures) = (queue.len() > 1, Vec::new());
    while let Some((index, expected)) = queue.pop_front() {
        match policy.admit(index, resend, expected) {
            Ok(None) => match request(index) {
                Ok(response) => return Outcome::Finished(index, Ok(response)),
                Err(error) => match P::fault(&error) {
                    fault @ (Fault::Unavailable | Fault::Hung) => {
                        if has_choice && !may_resend(resend, fault) {
                            return Outcome::InDoubt(index, error);
                        }
                        failures.push((index, error));
                    }
                    Fault::MaybeWrongServer if expected == Health::Unidentified => {
                        failures.push((index, error));
                    }
                    _ => return Outcome::Finished(index, Err(error)),
                },
            },
            Ok(Some(health)) => {
                queue.push_back((index, health));
                queue.make_contiguous().sort_by_key(|(_, health)| Reverse(*health));
            }
            Err(error) if P::fault(&error) == Fault::Interrupted => {
                return Outcome::Finished(index, Err(error));
            }
            Err(error) => failures.push((index, error)),
        }
        policy.leave_node();
    }
    Outcome::Exhausted(failures)
}

/// Returns whether a request may be sent again after a node may have received it.
fn may_resend(resend: Resend, fault: Fault) -> bool {
    resend == Resend::Always || resend == Resend::UnlessHung && fault != Fault::Hung
}

#[cfg(test)]
mod tests {
    use super::Fault::{Hung, MaybeWrongServer, Request, Unavailable};
    use super::Health::{NotReady, Ready, Unidentified};
    use super::Outcome::{Exhausted, Finished, InDoubt};
    use super::*;
    use crate::resend::Resend::{Always, IfUnsent, Never, UnlessHung};

    /// For each of two nodes, the results of its probe and of its request.
    struct Script([(Result<Health, Fault>, Result<(), Fault>); 2]);

    impl Policy for Script {
        type Error = Fault;

        fn fault(error: &Fault) -> Fault {
            *error
        }

        fn admit(&self, index: usize, _: Resend, expected: Health) -> Result<Option<Health>, Fault> {
            self.0[index].0.map(|health| (health < expected).then_some(health))
        }
    }

    #[test]
    fn request_moves_on_only_if_that_is_safe() {
        let (working, down) = ((Ok(Ready), Ok(())), (Err(Unavailable), Ok(())));
        let (fails, late) = (|fault| (Ok(Ready), Err(fault)), (Ok(NotReady), Ok(())));
        let foreign = (Ok(Unidentified), Err(MaybeWrongServer));
        for (resend, nodes, expected) in [
            (Always, [fails(Hung), working], Finished(1, Ok(()))),
            (Always, [fails(Request), working], Finished(0, Err(Request))),
            (UnlessHung, [fails(Unavailable), working], Finished(1, Ok(()))),
            (UnlessHung, [fails(Hung), working], InDoubt(0, Hung)),
            (IfUnsent, [fails(Unavailable), working], InDoubt(0, Unavailable)),
            (IfUnsent, [down, working], Finished(1, Ok(()))),
            (IfUnsent, [late, working], Finished(1, Ok(()))),
            (IfUnsent, [late, down], Finished(0, Ok(()))),
            (IfUnsent, [foreign, late], Finished(1, Ok(()))),
            (IfUnsent, [foreign, down], Exhausted(vec![(1, Unavailable), (0, MaybeWrongServer)])),
            (Never, [fails(Unavailable), working], Exhausted(vec![(0, Unavailable)])),
        ] {
            let outcome = try_nodes(&Script(nodes), 0..2, resend, |index| nodes[index].1);
            assert_eq!(outcome, expected, "{resend:?} {nodes:?}");
        }
    }
}
