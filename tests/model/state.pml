// The bounds and the state of the model. See coverage.pml.

// ---- Bounds. Each search in searches.txt overrides some of them.

// Operations have the versions 1 to LAST (at most 3). Node 0 coordinates the odd ones, node 1 the even ones.
#ifndef LAST
#define LAST 2
#endif
// The version that deletes point 0, or 0 for none. All other versions are writes.
#ifndef DELETE
#define DELETE 0
#endif
// The version that writes point 1, or 0 for none. All other writes overwrite point 0.
#ifndef OTHER_POINT
#define OTHER_POINT 0
#endif
// The version that is written at consistency level `any`, or 0 for none. The others use `one`, which
// acknowledges everything that `quorum` and `all` would.
#ifndef ANY
#define ANY 0
#endif
// The owners of the shard, as a set of nodes: 7 is all three, and 6 leaves node 0 as only a coordinator.
#ifndef OWNERS
#define OWNERS 7
#endif

// CUT, if defined, is the only value that fences and watermarks can take. This makes searches much smaller.

// Budgets for one run. Lost, duplicated and reordered batches and deleted hints are unlimited.
#ifndef CRASHES
#define CRASHES 0
#endif
#ifndef ROLLBACKS
#define ROLLBACKS 0
#endif
#ifndef DISK_LOSSES
#define DISK_LOSSES 0
#endif
#ifndef REMOVALS
#define REMOVALS 0
#endif
// Rebuilds that coverage does not call for: the replica is corrupt, lacks an import or saw an old status.
#ifndef FORCED_REBUILDS
#define FORCED_REBUILDS 0
#endif
// A fetch, a round and the check before a read are normally one step each. These many can be interleaved
// with any other steps, and so use old snapshots.
#ifndef SLOW_FETCHES
#define SLOW_FETCHES 0
#endif
#ifndef SLOW_ROUNDS
#define SLOW_ROUNDS 0
#endif
#ifndef SLOW_READS
#define SLOW_READS 0
#endif

// ---- Sets of versions and of nodes are bit masks.

#define BIT(i)       (1 << (i))
#define IN(i, set)   (((set) >> (i)) & 1)
#define ALL          (BIT(LAST + 1) - 2)
#define BELOW(v)     ((BIT(v) - 1) & ALL)
#define FROM(v)      (ALL & ~(BIT(v) - 1))
#define SUBSET(a, b) (((a) & ~(b)) == 0)
#define MIN(a, b)    ((a) < (b) -> (a) : (b))
#define MAX(a, b)    ((a) > (b) -> (a) : (b))

#define DELETES        (BIT(DELETE) & ALL)
#define WRITES         (ALL & ~DELETES)
#define POINT(v)       ((v) == OTHER_POINT)
#define POINT_1_WRITES (BIT(OTHER_POINT) & ALL)
#define POINT_0_WRITES (WRITES & ~POINT_1_WRITES)
#define COORDINATOR(v) (1 - (v) % 2)
#define ISSUED_BY(n)   (((n) == 0 -> 10 : ((n) == 1 -> 4 : 0)) & ALL)

// ---- Ranges. A set of batches stands for their merged ranges (previous, version]. The protocol sees only
// where a range ends, not which batches lie inside it. Only the batches 1 and 3 can share a range.

#if LAST == 3 && DELETE != 1 && DELETE != 3
bool is_one_stream = true; // Node 0 did not restart between the batches 1 and 3.
// The ranges of `set` that end at or above `v`.
#define ENDING_FROM(set, v) ((set) & (FROM(v) | (is_one_stream && IN(3, set) && v <= 3 -> BIT(1) : 0)))
#define HAS_STREAM 1
#else
#define ENDING_FROM(set, v) ((set) & FROM(v))
#define HAS_STREAM 0
#endif

// ---- Replicas.

typedef Replica {
    // For each point, the write that it holds, or 0. Compaction is immediate, so overwritten rows are gone.
    byte row[2];
    byte coverage;
    byte base = 1;            // Ranges that end below it are dropped.
    byte saved_watermark = 1; // Row versions and tombstones below it are dropped.
    byte saved_required;
    // The rest is in memory only.
    byte watermark = 1;
    byte required;
    byte fence = 1;
}

// Indexes 0 to 2 are the nodes.
#define IN_FLIGHT 3 // The snapshot that a slow fetch is transferring.
#define BACKUP    4 // The state that a rollback restores.
#define SET_ASIDE 5 // A replica's old files, during a rebuild.
#define EMPTY     6
Replica replica[7];

#define ROW(r, point)     replica[r].row[point]
#define COVERAGE(r)       replica[r].coverage
#define BASE(r)           replica[r].base
#define SAVED(r)          replica[r].saved_watermark
#define SAVED_REQUIRED(r) replica[r].saved_required
#define WATERMARK(r)      replica[r].watermark
#define REQUIRED(r)       replica[r].required
#define FENCE(r)          replica[r].fence

// Copies what is on disk, and resets the rest as a restart does.
inline load(target, source) {
    ROW(target, 0) = ROW(source, 0);
    ROW(target, 1) = ROW(source, 1);
    COVERAGE(target) = COVERAGE(source);
    BASE(target) = BASE(source);
    SAVED(target) = SAVED(source);
    SAVED_REQUIRED(target) = SAVED_REQUIRED(source);
    WATERMARK(target) = SAVED(source);
    REQUIRED(target) = SAVED_REQUIRED(source);
    FENCE(target) = 1
}

// ---- Metadata, which Raft makes consistent.

byte members = 7;
byte committed; // The deletes in the log.
#define OWNER_SET   (members & OWNERS)
#define IS_OWNER(n) IN(n, OWNER_SET)
#define OF_MEMBERS  ((IN(0, members) -> ISSUED_BY(0) : 0) | (IN(1, members) -> ISSUED_BY(1) : 0))

#define OF_OWNER(n, value) (IS_OWNER(n) -> (value) : 0)
#define ALL_OWNERS(test, r, v) \
    ((!IS_OWNER(0) || test(r, 0, v)) && (!IS_OWNER(1) || test(r, 1, v)) && (!IS_OWNER(2) || test(r, 2, v)))

// ---- Coordinators and messages.

byte issued; // Operations that have begun. Their batches can arrive at any time, forever.
// Operations that are in progress or have a hint, and deletes that are pending in the metadata.
byte pending;

#define NONE 7
// The slow fetch. Its receiver `is_repairing`. `fetch_from` is 0 for a rebuild.
byte fetch_receiver = NONE, fetch_from;
// The slow round: the owners that stage 1 and stage 2 still wait for, and what stage 1 has collected.
byte round_owner = NONE, unsampled, unconfirmed, round_limit, round_union;
byte sampled_coverage[3], sampled_base[3];
// The slow read: a peer's state at the previous poll, and the acknowledged writes that it held.
byte reader = NONE, polled_coverage, polled_base, polled_writes;

byte crashes = CRASHES, rollbacks = ROLLBACKS, disk_losses = DISK_LOSSES, removals = REMOVALS;
byte forced_rebuilds = FORCED_REBUILDS;
byte slow_fetches = SLOW_FETCHES, slow_rounds = SLOW_ROUNDS, slow_reads = SLOW_READS;
byte backup_node = NONE;
#define DISKS_INTACT (rollbacks == ROLLBACKS && disk_losses == DISK_LOSSES)
#define NO_RESTARTS  (DISKS_INTACT && crashes == CRASHES)

// ---- History. The protocol never reads it.

byte acknowledged; // Operations that a client may have seen succeed.
byte lost;         // Acknowledged operations whose last copy a fault destroyed.
byte rebuilds;
bool has_late_operation; // An operation took effect after its coordinator had given up or been removed.
bool needs_anti_entropy; // Coverage may hide that replicas differ in a write that is not durable.

// The writes that a replica's rows reflect: it has the value or a later one, or the write was deleted.
#define REFLECTS(r) ((POINT_0_WRITES & BELOW(ROW(r, 0) + 1)) | (POINT_1_WRITES & BELOW(ROW(r, 1) + 1)) \
                   | (committed -> POINT_0_WRITES & BELOW(DELETE) : 0))
#define HOLDS(r)    ((COVERAGE(r) | BELOW(BASE(r))) & (REFLECTS(r) | DELETES))
// A hint counts as a copy only while an owner would accept it.
#define ACCEPTS(r)  OF_OWNER(r, FROM(FENCE(r)) & FROM(WATERMARK(r)))
#define HINTED      (pending & BIT(ANY) & OF_MEMBERS & (ACCEPTS(0) | ACCEPTS(1) | ACCEPTS(2)))
#define ARRIVING    (fetch_from -> HOLDS(IN_FLIGHT) & FROM(fetch_from) : 0)
#define SURVIVING   (OF_OWNER(0, HOLDS(0)) | OF_OWNER(1, HOLDS(1)) | OF_OWNER(2, HOLDS(2)) \
                   | HINTED | ARRIVING | (pending & committed))
#define DURABLE     (acknowledged & ~lost)

// A search checks all properties, unless -DONLY selects one.
#define G1 1
#define G3 3
#define G4 4
#define G5 5
#define G6 6
#ifdef ONLY
#define CHECK(property, condition) assert(property != ONLY || (condition))
#else
#define CHECK(property, condition) assert(condition)
#endif

// Temporary values, which are zero between steps.
byte i, j, set, from, before;
short rank
