//! A client that renames the database and its policy while the others use them.

use std::rc::Rc;

use tidemark_meta::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

use super::run::Run;
use crate::oracle::Random;

/// The name that the database has for a short time, during which requests fail.
const OTHER_NAME: &str = "moved";
const RENAME_PAUSE_MAX_MS: u64 = 6_000;

/// Returns the workload's database under either name.
pub fn database(meta: &ClusterMeta) -> Option<&DatabaseInfo> {
    meta.database("db").or_else(|| meta.database(OTHER_NAME)).map(|database| &**database)
}

/// Returns the workload's policy. Clients do not name it, so its name never matters to them.
pub fn policy(meta: &ClusterMeta) -> Option<&RetentionPolicyInfo> {
    database(meta)?.retention_policies.first().map(|policy| &**policy)
}

impl Run {
    /// Keeps renaming the policy until the workload ends.
    pub async fn run_policy_renames(self: Rc<Self>, mut random: Random) {
        for number in (0..).take_while(|_| self.has_workload.get()) {
            let name = policy(&self.audit.borrow().meta).map(|policy| policy.name.clone());
            if let Some((client, name)) = self.connect_to_any(&mut random).zip(name) {
                let text = format!("ALTER RETENTION POLICY {name} ON db RENAME TO policy{number}");
                self.count("renamed policies", self.execute_statement(&client, &text).await.is_ok().into());
            }
            self.sleep_ms(random.below(RENAME_PAUSE_MAX_MS)).await;
        }
    }

    /// Renames the database once, and gives it its name back whenever it lacks it, until the workload ends.
    pub async fn run_database_rename(self: Rc<Self>, mut random: Random) {
        self.sleep_ms(4_000 + random.below(10_000)).await;
        if let Some(client) = self.connect_to_any(&mut random).filter(|_| self.has_workload.get()) {
            self.may_lack_database.set(true);
            let text = format!("ALTER DATABASE db RENAME TO {OTHER_NAME}");
            self.count("renamed databases", self.execute_statement(&client, &text).await.is_ok().into());
        }
        while self.has_workload.get() {
            self.sleep_ms(random.below(1_000)).await;
            self.restore_database(&mut random).await;
        }
    }

    /// Tries to make the name `db` exist, by renaming or creating the database.
    pub async fn restore_database(&self, random: &mut Random) {
        self.observe_metadata();
        let text = match database(&self.audit.borrow().meta).map(|database| database.name.as_str()) {
            Some(OTHER_NAME) => Some(format!("ALTER DATABASE {OTHER_NAME} RENAME TO db")),
            Some(_) => None,
            None => {
                Some(format!("CREATE DATABASE db WITH REPLICATION {} NAME autogen", self.scenario.replicas))
            }
        };
        if let Some((client, text)) = self.connect_to_any(random).zip(text) {
            let _ = self.execute_statement(&client, &text).await;
        }
    }
}
