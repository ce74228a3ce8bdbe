// The bounds and the state of the model. See coverage.pml.

// ---- Bounds. Each search in searches.txt overrides some of them.

// Operations have the versions 1 to LAST (at most 4). Node 0 coordinates the odd ones, node 1 the even ones.
#ifndef LAST
#define LAST 3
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

// CUT, if defined, is the only version to which a fence can be raised. This makes searches much smaller.

// The nodes that can be rolled back.
#ifndef ROLLBACK_NODES
#define ROLLBACK_NODES 7
#endif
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
// A fetch or a round is normally one step. These many can be interleaved with any other steps.
#ifndef SLOW_FETCHES
#define SLOW_FETCHES 0
#endif
#ifndef SLOW_ROUNDS
#define SLOW_ROUNDS 0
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
#define ISSUED_BY(n)   (((n) == 0 -> 42 : ((n) == 1 -> 20 : 0)) & ALL)

// ---- Durable state. A disk fault replaces all of it at once.

typedef Replica {
    // For each point, the write that it holds, or 0. Compaction is immediate, so overwritten rows are gone.
    byte row[2];
    // The coverage. A batch adds the interval (previous, version] of its stream, which contains no other
    // batch, so a set of intervals is a set of batches. All writes below the watermark are in the set,
    // stored or not, because their intervals have been collapsed.
    byte coverage;
    byte fence = 1;     // Batches below it are refused.
    byte closed = 1;    // The set of batches below it is final.
    byte watermark = 1; // Row versions, tombstones and intervals below it are gone.
}

// Indexes 0 to 2 are the nodes.
#define IN_FLIGHT 3 // The snapshot that a slow fetch is transferring.
#define BACKUP    4 // The state that a rollback restores.
#define SET_ASIDE 5 // A stale replica's old files, during a rebuild.
#define EMPTY     6
Replica replica[7];

#define COVERAGE(r)  replica[r].coverage
#define FENCE(r)     replica[r].fence
#define CLOSED(r)    replica[r].closed
#define WATERMARK(r) replica[r].watermark

inline copy(target, source) {
    replica[target].row[0] = replica[source].row[0];
    replica[target].row[1] = replica[source].row[1];
    COVERAGE(target) = COVERAGE(source);
    FENCE(target) = FENCE(source);
    CLOSED(target) = CLOSED(source);
    WATERMARK(target) = WATERMARK(source)
}

// ---- Metadata, which Raft makes consistent.

byte members = 7;
byte committed; // The deletes in the log.
#define IS_OWNER(n) IN(n, members & OWNERS)
#define OF_MEMBERS  ((IN(0, members) -> ISSUED_BY(0) : 0) | (IN(1, members) -> ISSUED_BY(1) : 0))

// ---- Coordinators and messages.

byte issued;            // Operations that have begun. Their batches can arrive at any time, forever.
byte pending;           // Operations that are in progress or have a hint. They hold back the promise.
byte live;              // Operations whose stream has not been ended by a restart.
byte earlier[LAST + 1]; // A batch's predecessors in its stream. The highest is its previous version.
byte closed_report[3] = 1; // The highest `closed` that each owner has ever reported.

#define NONE 7
byte fetch_receiver = NONE, fetch_from;
byte round_owner = NONE, round_limit, round_coverage, round_waiting;

// ---- Faults.

byte crashes = CRASHES, rollbacks = ROLLBACKS, disk_losses = DISK_LOSSES, removals = REMOVALS;
byte slow_fetches = SLOW_FETCHES, slow_rounds = SLOW_ROUNDS;
byte backup_node = NONE;
bool backup_is_superseded; // The node has registered another incarnation since the backup.
#define DISKS_INTACT (rollbacks == ROLLBACKS && disk_losses == DISK_LOSSES)

// ---- History. The protocol never reads it.

byte acknowledged; // Writes that a client may have seen succeed.
byte lost;         // Acknowledged writes whose last copy a fault destroyed.
byte unreported;   // Lost writes that SHOW LOSS does not include.
byte silent;       // Lost writes whose last copy went without notice, in a rollback or with a hint.

// The writes that a replica's rows reflect: it has the value or a later one, or the write was deleted.
#define REFLECTS(r) ((POINT_0_WRITES & BELOW(replica[r].row[0] + 1)) \
                   | (POINT_1_WRITES & BELOW(replica[r].row[1] + 1)) \
                   | (committed -> POINT_0_WRITES & BELOW(DELETE) : 0))
#define HOLDS(r)    (IS_OWNER(r) -> COVERAGE(r) & REFLECTS(r) : 0)
// A hint counts as a copy only while an owner would accept it.
#define ACCEPTS(r)  (IS_OWNER(r) -> FROM(FENCE(r)) : 0)
#define HINTED      (pending & BIT(ANY) & OF_MEMBERS & (ACCEPTS(0) | ACCEPTS(1) | ACCEPTS(2)))
#define SURVIVING   (HOLDS(0) | HOLDS(1) | HOLDS(2) | HINTED)
#define REQUIRED    (acknowledged & ~lost)

// A search checks all properties, unless -DONLY selects one.
#define G1 1
#define G3 3
#define G4 4
#define G5 5
#define G6 6
#define G8 8
#ifdef ONLY
#define CHECK(property, condition) assert(property != ONLY || (condition))
#else
#define CHECK(property, condition) assert(condition)
#endif

// Temporary values, which are zero between steps.
byte i, j, set, from, before, visible;
short rank
