//! A client that grants and revokes privileges through different nodes, and the check of the outcome.
//!
//! Each user gets all privileges, and then loses them one by one. A statement that failed may take effect at
//! any later time, so a user whose grant failed is abandoned. Revocations commute.

use std::rc::Rc;

use tidemark_meta::{Command, Privilege};

use super::checks::Verdict;
use super::names::database;
use super::run::Run;
use crate::oracle::Random;

const PAUSE_MAX_MS: u64 = 2_000;

/// What is known of one privilege of a user: whether it is held, or `None` if its revocation failed.
type Expected = (String, Privilege, Option<bool>);

impl Run {
    /// Changes privileges until the workload ends, and then checks them.
    pub async fn run_grants(self: Rc<Self>, mut random: Random) {
        let mut expected = Vec::<Expected>::new();
        for user in (0..).map(|number| format!("user{number}")).take_while(|_| self.has_workload.get()) {
            // `CREATE USER` would spend most of the seed's time on hashing.
            let create = Command::CreateUser { name: user.clone(), hash: String::new(), admin: false };
            if let Some(client) = self.connect_to_any(&mut random) {
                let request = client.running.node.cores().propose(create);
                let request = async { request.await.map_err(|error| error.to_string()) };
                let _ = self.world.send_request(&client.running, request).await;
            }
            if !self.change_privilege(&format!("GRANT ALL ON db TO {user}"), &mut random).await {
                continue;
            }
            for (privilege, name) in [(Privilege::Read, "READ"), (Privilege::Write, "WRITE")] {
                let text = format!("REVOKE {name} ON db FROM {user}");
                let is_held = match random.below(4) {
                    0 => Some(true),
                    _ => self.change_privilege(&text, &mut random).await.then_some(false),
                };
                self.count("revocations", (is_held == Some(false)).into());
                expected.push((user.clone(), privilege, is_held));
            }
        }
        self.observe_metadata();
        self.check("grants", expected.iter().try_for_each(|expected| self.check_privilege(expected)));
    }

    /// Runs a statement through a random node after a pause. Returns whether it succeeded.
    async fn change_privilege(&self, text: &str, random: &mut Random) -> bool {
        self.sleep_ms(random.below(PAUSE_MAX_MS)).await;
        let Some(client) = self.connect_to_any(random) else { return false };
        self.execute_statement(&client, text).await.is_ok()
    }

    fn check_privilege(&self, (user, privilege, expected): &Expected) -> Verdict {
        let meta = &self.audit.borrow().meta;
        let name = database(meta).map_or("", |database| &database.name);
        let mut held = meta.user(user).into_iter().flat_map(|user| &user.privileges);
        let is_held =
            held.any(|it| it.database == name && [*privilege, Privilege::All].contains(&it.privilege));
        match expected {
            Some(false) if is_held => Err(format!("{user} still has the revoked privilege {privilege:?}")),
            Some(true) if !is_held => Err(format!("{user} has lost the privilege {privilege:?}")),
            _ => Ok(()),
        }
    }
}
