//! Creating, verifying and pruning backups.

pub mod backup;
mod backup_destination;
mod backup_history;
mod backup_losses;
mod backup_moves;
mod backup_prune;
mod damaged_backup;
mod incomplete_backup;
mod last_backup;
mod partial_backup;
mod shared_repository;
