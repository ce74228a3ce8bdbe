// A Spin model of the replication protocol for one shard on three nodes. The protocol is described in
// docs/internals/replication.md, and the model's results and limits in
// docs/internals/decisions/014-replicas-prove-their-coverage.md. Run it with scripts/checks/test-model.
//
//   state.pml     bounds and variables
//   replica.pml   the rules that a replica follows
//   coverage.pml  coordinators, faults, properties and the main loop
//   searches.txt  the configurations that are checked
//
// Each iteration of the main loop takes one step. *Repair steps* are those that the protocol takes by
// itself. All others are optional, so a batch can be lost, and a node can be down or partitioned for any
// length of time.
//
// Switches named BUG_* break a rule on purpose. Each must violate a property.

#include "state.pml"
#include "replica.pml"

// ---- Coordinators. Each issues its versions in order, but their clocks can differ by any amount.

#ifdef BUG_CLOCK_FROM_DISK
// A node that loses its saved clock ceiling can issue a version below a promise that it made.
byte lost_clock;
#define CLOCK_ALLOWS(v) (IN(COORDINATOR(v), lost_clock) || highest_fence <= v)
#else
#define CLOCK_ALLOWS(v) true
#endif
#define CAN_ISSUE(v) (!IN(v, issued) && SUBSET(ISSUED_BY(COORDINATOR(v)) & BELOW(v), issued) \
    && CLOCK_ALLOWS(v))

inline issue(v) {
    issued = issued | BIT(v);
    pending = pending | BIT(v);
    if
    :: v == ANY && IN(COORDINATOR(v), members) -> acknowledge(v)
    :: else
    fi
}

// A delete can commit after its coordinator has given up, but then no client sees it succeed.
#define CAN_COMMIT (DELETES & issued & ~committed)

inline commit() {
    acknowledged = acknowledged | (DELETES & pending & OF_MEMBERS);
    has_late_operation = has_late_operation || !(DELETES & acknowledged);
    committed = DELETES;
    pending = pending | DELETES
}

// A coordinator can give up a delete, or lose the hint of a write at `any`, at any time. Other writes stay
// pending until a fence passes them, because finishing earlier would only rule out acknowledgments. A
// committed delete is pending until every owner has applied or skipped it.
#define IS_DONE(r, s, v) HAS_DELETES(s)
#define CAN_FINISH(v) \
    (IN(v, pending & (DELETES | BIT(ANY))) && (!IN(v, committed) || ALL_OWNERS(IS_DONE, 0, v)))

// ---- Faults.

inline record_loss() {
    lost = lost | (DURABLE & ~SURVIVING)
}

inline end_fetch() {
    fetch_receiver = NONE;
    fetch_from = 0;
    load(IN_FLIGHT, EMPTY)
}

inline finish_fetch(r) {
#ifndef BUG_NO_ANTI_ENTROPY
    // The copy may be from before the owners settled a divergence.
    needs_anti_entropy = (needs_anti_entropy
        || (!fetch_from && rebuilds && MAX(BASE(0), MAX(BASE(1), BASE(2))) > BASE(IN_FLIGHT)));
#endif
    from = fetch_from;
    install(r, IN_FLIGHT);
    end_fetch()
}

inline end_read() {
    reader = NONE;
    polled_coverage = 0;
    polled_base = 0;
    polled_writes = 0
}

// Starts a new incarnation of the node from the disk `image`. Its hints survive.
inline restart(n, image) {
    load(n, image);
#if HAS_STREAM
    is_one_stream = is_one_stream && !(n == 0 && (issued & ISSUED_BY(0)) == BIT(1));
#endif
    pending = pending & ~(DELETES & ~committed & ISSUED_BY(n));
    if
    :: fetch_receiver == n -> end_fetch(); record_loss()
    :: else
    fi;
    if
    :: reader == n -> end_read()
    :: else
    fi;
    if
    :: round_owner == n -> end_round()
#ifndef BUG_ANY_SNAPSHOTS
    // The node's snapshot will show the new incarnation. If it was taken already, the restart goes unnoticed.
    :: IN(n, unsampled) -> end_round()
#endif
    :: else
    fi
}

// Hints that a rollback brings back need no state, because old batches can always arrive.
inline replace_disk(n, image) {
#ifdef BUG_COVERAGE_APART_FROM_DATA
    before = COVERAGE(n);
    restart(n, image);
    COVERAGE(n) = before;
#else
    restart(n, image);
#endif
    pending = pending & ~(WRITES & ISSUED_BY(n));
#ifdef BUG_CLOCK_FROM_DISK
    lost_clock = lost_clock | BIT(n);
#endif
    record_loss()
}

inline roll_back(n) {
#ifndef BUG_NO_ANTI_ENTROPY
    // After an earlier fault, the disk may be from before the owners settled a divergence.
    needs_anti_entropy = needs_anti_entropy || (SAVED(BACKUP) > 1 && (!DISKS_INTACT || has_late_operation));
#endif
    rollbacks--;
    backup_node = NONE;
    replace_disk(n, BACKUP);
    load(BACKUP, EMPTY)
}

// The removed node's promise no longer counts, but it keeps running and sending.
inline remove(n) {
    restart(n, EMPTY);
    members = members & ~BIT(n);
    unconfirmed = unconfirmed & members;
    pending = pending & ~(BIT(ANY) & ISSUED_BY(n));
    record_loss()
}

// ---- Properties. G6 is checked in `step` and `rebuild`.

#ifdef BUG_READ_WITHOUT_DELETE
#define SERVES(r) true
#else
#define SERVES(r) HAS_DELETES(r)
#endif

// Whether a read from `r` warns, given an owner's state at the previous poll. With three owners, a read also
// warns unless two were compared, so pairs cover every response without a warning.
#define WARNS(r, ranges, base) \
    (!SERVES(r) || IS_BELOW_BASE(r, ranges, base) || LACKS(r, ranges, WATERMARK(r)))

inline check_safety() {
    CHECK(G1, SUBSET(DURABLE & WRITES, SURVIVING));
    CHECK(G3, reader == NONE || SUBSET(DURABLE & polled_writes, REFLECTS(reader))
        || WARNS(reader, polled_coverage, polled_base));
    for (i : 0 .. 2) {
        if
        :: IS_OWNER(i) ->
            set = DURABLE & WRITES & ~REFLECTS(i);
            CHECK(G3, !(set & (COVERAGE(i) | BELOW(WATERMARK(i)))));
            CHECK(G4, !(DURABLE & DELETES) || !SERVES(i) || !IN(ROW(i, 0), BELOW(DELETE)));
            for (j : 0 .. 2) {
                CHECK(G3, !(set & OF_OWNER(j, HOLDS(j))) || WARNS(i, COVERAGE(j), BASE(j)))
            }
        :: else
        fi
    }
}

#ifdef CUT
#define IS_COLLAPSED(r) (!(COVERAGE(r) & BELOW(CUT)) || BASE(r) == CUT)
#else
#define IS_COLLAPSED(r) (!COVERAGE(r))
#endif

// G5, first half: when no repair step is possible, replicas are equal and reads do not warn. If all
// operations have been issued, no versions, tombstones or ranges remain either.
inline check_convergence() {
    for (i : 0 .. 2) {
        for (j : 0 .. 2) {
            if
            :: IS_OWNER(i) && IS_OWNER(j) && fetch_receiver == NONE ->
                CHECK(G5, needs_anti_entropy || (ROW(i, 0) == ROW(j, 0) && ROW(i, 1) == ROW(j, 1)));
                CHECK(G5, issued != ALL || IS_COLLAPSED(i));
                CHECK(G5, !WARNS(i, COVERAGE(j), BASE(j)))
            :: else
            fi
        }
    }
}

// G5, second half: every repair step raises this bounded number, so repair ends once faults stop.
#define RANK(r) (256 * rebuilds + 32 * BASE(r) + WATERMARK(r) + SAVED(r) + FENCE(r) + COVERAGE(r) - pending)

// ---- Steps.

mtype = {
    Finish, ApplyDelete, Fetch, Fence, Raise, Save, RaiseBase,
    Issue, Receive, Commit, Export, Import, StartRound, Sample, Confirm, EndRound, Poll,
    Crash, TakeBackup, RollBack, LoseDisk, Remove, ForceRebuild, CheckSafety, CheckConvergence
};

// The chosen step and its arguments. All are zero between steps.
mtype action;
bool is_repair;
byte node, peer, version;

inline step() {
    printf("step %e: node %d, peer %d, version %d\n", action, node, peer, version);
    rank = RANK(node);
    before = REFLECTS(node) & HOLDS(node);
    if
    :: action == CheckSafety -> check_safety()
    :: action == CheckConvergence -> check_convergence()

    :: action == Issue -> issue(version)
    :: action == Receive -> receive(node, version)
    :: action == Commit -> commit()
    :: action == Finish ->
        pending = pending & ~BIT(version);
        if
        :: version == ANY -> record_loss()
        :: else
        fi
    :: action == ApplyDelete -> apply_delete(node)

    :: action == Fetch -> request(node, peer); install(node, peer)
    :: action == ForceRebuild -> forced_rebuilds--; rebuild(node, peer)
    :: action == Export ->
        slow_fetches--;
        request(node, peer);
        fetch_receiver = node;
        fetch_from = from;
        load(IN_FLIGHT, peer)
    :: action == Import -> finish_fetch(node)

    :: action == Fence -> raise_fence(node, version)
    :: action == Raise -> set = STORED; raise_watermark(node, version, set)
    :: action == StartRound -> slow_rounds--; round_owner = node; round_limit = version; unsampled = OWNER_SET
    :: action == Sample -> sample(peer)
    :: action == Confirm -> unconfirmed = unconfirmed & ~BIT(peer)
    :: action == EndRound -> raise_watermark(node, round_limit, round_union)
    :: action == Save -> save(node, version)
    :: action == RaiseBase -> raise_base(node, version)
    :: action == Poll ->
        slow_reads--;
        reader = node;
        polled_coverage = COVERAGE(peer);
        polled_base = BASE(peer);
        polled_writes = DURABLE & WRITES & HOLDS(peer)

    :: action == Crash -> crashes--; restart(node, node)
    :: action == TakeBackup -> backup_node = node; load(BACKUP, node)
    :: action == RollBack -> roll_back(node)
    :: action == LoseDisk -> disk_losses--; replace_disk(node, EMPTY)
    :: action == Remove -> removals--; remove(node)
    fi;

    if
    :: round_owner == node && WATERMARK(node) >= round_limit -> end_round()
    :: else
    fi;

    CHECK(G5, !is_repair || RANK(node) > rank);
    // Only a fault takes an acknowledged write from a replica.
    CHECK(G6, action == RollBack || action == LoseDisk || action == Remove
        || SUBSET(DURABLE & before, REFLECTS(node)));
    action = 0; is_repair = false; node = 0; peer = 0; version = 0;
    i = 0; j = 0; set = 0; from = 0; before = 0; rank = 0
}

// Each of these expands to one option per combination of arguments that satisfies `guard`.
#define OPTION(name, guard, n, p, v) :: d_step { guard -> action = name; node = n; peer = p; version = v }
#define EACH_NODE(name, guard) \
    OPTION(name, guard(0), 0, 0, 0) OPTION(name, guard(1), 1, 0, 0) OPTION(name, guard(2), 2, 0, 0)
#define PAIR(name, guard, n, p) OPTION(name, guard(n, p), n, p, 0)
#define EACH_PAIR(name, guard) PAIR(name, guard, 0, 1) PAIR(name, guard, 0, 2) PAIR(name, guard, 1, 0) \
                               PAIR(name, guard, 1, 2) PAIR(name, guard, 2, 0) PAIR(name, guard, 2, 1)
#define EACH_ROUND_PEER(name, guard) OPTION(name, guard(0), round_owner, 0, 0) \
    OPTION(name, guard(1), round_owner, 1, 0) OPTION(name, guard(2), round_owner, 2, 0)
#define EACH_VERSION(name, guard) \
    OPTION(name, guard(1), 0, 0, 1) OPTION(name, guard(2), 0, 0, 2) \
    OPTION(name, LAST >= 3 && guard(3), 0, 0, 3)
#define AT(name, guard, v) OPTION(name, v <= LAST + 1 && guard(0, v), 0, 0, v) \
    OPTION(name, v <= LAST + 1 && guard(1, v), 1, 0, v) OPTION(name, v <= LAST + 1 && guard(2, v), 2, 0, v)
#define EACH_NODE_AND_LIMIT(name, guard) AT(name, guard, 2) AT(name, guard, 3) AT(name, guard, 4)

#define CAN_APPLY_DELETE(r)   (IS_OWNER(r) && (pending & committed) && !HAS_DELETES(r))
#define CAN_EXPORT(r, s)      (slow_fetches && fetch_receiver == NONE && CAN_FETCH(r, s))
#define CAN_IMPORT(r)         (fetch_receiver == r)
#define CAN_FORCE(r, s)       (forced_rebuilds && CAN_REPAIR(r, s) && CAN_COPY(r, s))
#define CAN_START_ROUND(r, v) (slow_rounds && round_owner == NONE && CAN_TARGET(r, v))
#define CAN_SAMPLE(s)         (IN(s, unsampled) && IS_USABLE(round_owner, s, round_limit))
#define CAN_CONFIRM(s)        (IN(s, unconfirmed) && CONTAINS(s, round_union))
#define CAN_END_ROUND(r)      (round_owner == r && !unsampled && !unconfirmed && fetch_receiver != r \
                               && IS_NEEDED(round_union, round_limit))
#define CAN_POLL(r, s)        (slow_reads && reader == NONE && IS_OWNER(r) && IS_OWNER(s))
#define CAN_CRASH(n)          (crashes && IN(n, members))
#define CAN_TAKE_BACKUP(n)    (rollbacks && backup_node == NONE && IN(n, members))
#define CAN_ROLL_BACK(n)      (backup_node == n && IN(n, members))
#define CAN_LOSE_DISK(n)      (disk_losses && IN(n, members))
#define CAN_REMOVE(n)         (removals && IN(n, members))

active proctype cluster() {
    do
    :: atomic {
        if
        :: skip ->
            if
            EACH_VERSION(Finish, CAN_FINISH)
            EACH_NODE(ApplyDelete, CAN_APPLY_DELETE)
            EACH_PAIR(Fetch, CAN_FETCH)
            EACH_NODE_AND_LIMIT(Fence, CAN_FENCE)
            EACH_NODE_AND_LIMIT(Raise, CAN_RAISE)
            EACH_NODE_AND_LIMIT(Save, CAN_SAVE)
            EACH_NODE_AND_LIMIT(RaiseBase, CAN_RAISE_BASE)
            :: else -> action = CheckConvergence
            fi;
            is_repair = (action != CheckConvergence)

        :: action = CheckSafety
        EACH_VERSION(Issue, CAN_ISSUE)
        AT(Receive, CAN_RECEIVE, 1) AT(Receive, CAN_RECEIVE, 2) AT(Receive, CAN_RECEIVE, 3)
        :: CAN_COMMIT -> action = Commit
#if SLOW_FETCHES
        EACH_PAIR(Export, CAN_EXPORT)
        EACH_NODE(Import, CAN_IMPORT)
#endif
#if SLOW_ROUNDS
        EACH_NODE_AND_LIMIT(StartRound, CAN_START_ROUND)
        EACH_ROUND_PEER(Sample, CAN_SAMPLE)
        EACH_ROUND_PEER(Confirm, CAN_CONFIRM)
        EACH_NODE(EndRound, CAN_END_ROUND)
#endif
#if SLOW_READS
        EACH_PAIR(Poll, CAN_POLL)
#endif
#if FORCED_REBUILDS
        EACH_PAIR(ForceRebuild, CAN_FORCE)
#endif
        EACH_NODE(Crash, CAN_CRASH)
        EACH_NODE(TakeBackup, CAN_TAKE_BACKUP)
        EACH_NODE(RollBack, CAN_ROLL_BACK)
        EACH_NODE(LoseDisk, CAN_LOSE_DISK)
        EACH_NODE(Remove, CAN_REMOVE)
        fi;
        d_step { step() }
    }
    od
}
