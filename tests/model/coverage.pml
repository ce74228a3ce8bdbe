// A Spin model of the coverage protocol for one shard on three nodes. The protocol is described in
// docs/internals/decisions/014-replicas-prove-their-coverage.md. Run it with scripts/test-model.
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
// Switches named BUG_* break a rule on purpose. ORIGINAL_* restore a rule of the first draft that the model
// refuted. TODAY uses the server's current rule for reads. Each must violate a property.

#include "state.pml"
#include "replica.pml"

// ---- Coordinators. Each issues its versions in order, but their clocks can differ by any amount.

#ifdef ORIGINAL_CLOCK_FROM_DISK
// A node that loses its saved clock bound can issue a version below a promise that it made.
byte lost_clock;
#define CLOCK_ALLOWS(v) (IN(COORDINATOR(v), lost_clock) || (FENCE(0) <= v && FENCE(1) <= v && FENCE(2) <= v))
#else
#define CLOCK_ALLOWS(v) true
#endif
#define CAN_ISSUE(v) (!IN(v, issued) && SUBSET(ISSUED_BY(COORDINATOR(v)) & BELOW(v), issued) \
    && CLOCK_ALLOWS(v))

inline issue(v) {
    earlier[v] = live & WRITES & ISSUED_BY(COORDINATOR(v));
    issued = issued | BIT(v);
    pending = pending | BIT(v);
    live = live | BIT(v);
    if
    :: v == ANY && IN(COORDINATOR(v), members) -> acknowledge(v)
    :: else
    fi
}

#ifdef ORIGINAL_LATE_DELETE
// A proposal can commit after its coordinator has restarted and forgotten it.
#define CAN_COMMIT (!committed && (DELETES & issued & (pending | ~live)))
#else
#define CAN_COMMIT (!committed && (DELETES & pending) && IN(COORDINATOR(DELETE), members))
#endif

// A coordinator can give up a delete, or lose the hint of a write at `any`, at any time. Other writes stay
// pending until a fence passes them, because finishing earlier would only rule out acknowledgments.
#ifdef TODAY
// Today it keeps a hint or a gap record until all owners have the write.
#define CAN_FINISH(v) IN(v, pending & COVERAGE(0) & COVERAGE(1) & COVERAGE(2))
#else
#define CAN_FINISH(v) IN(v, pending & (DELETES | BIT(ANY)))
#endif

// ---- Faults.

// An owner that is known to be gone may have held the only copy of anything that no survivor has closed.
#define OPEN_ON(s, n) (s != n && IS_OWNER(s) -> FROM(CLOSED(s)) : ALL)
#ifdef ORIGINAL_REPORT_ONLY_WITHOUT_SOURCE
#define AT_RISK(n) 0
#else
#define AT_RISK(n) (OPEN_ON(0, n) & OPEN_ON(1, n) & OPEN_ON(2, n))
#endif

// Updates the history after a fault on node `n`. Unless the fault is silent, SHOW LOSS reports it.
inline record_loss(n, is_silent) {
    set = REQUIRED & ~SURVIVING;
    lost = lost | set;
    unreported = unreported | (is_silent -> set : set & ~AT_RISK(n));
    silent = silent | (is_silent -> set : 0)
}

inline end_fetch() {
    fetch_receiver = NONE;
    fetch_from = 0;
    copy(IN_FLIGHT, EMPTY)
}

inline end_round() {
    round_owner = NONE;
    round_limit = 0;
    round_coverage = 0;
    round_waiting = 0
}

// Ends the node's incarnation. Its hints survive.
inline restart(n) {
    backup_is_superseded = backup_is_superseded || backup_node == n;
    live = live & ~ISSUED_BY(n);
    pending = pending & ~(DELETES & ISSUED_BY(n));
    if
    :: fetch_receiver == n -> end_fetch()
    :: else
    fi;
    if
    :: round_owner == n -> end_round()
#ifndef ORIGINAL_ANY_REPORTS
    // The node's report will not carry the incarnation that answered the fence request.
    :: IN(n, round_waiting) -> end_round()
#endif
    :: else
    fi
}

// Hints that a rollback brings back need no state, because old batches can always arrive.
inline replace_disk(n, image) {
    restart(n);
    pending = pending & ~ISSUED_BY(n);
#ifdef ORIGINAL_CLOCK_FROM_DISK
    lost_clock = lost_clock | BIT(n);
#endif
    before = COVERAGE(n);
    copy(n, image);
#ifdef BUG_COVERAGE_APART_FROM_DATA
    COVERAGE(n) = before
#endif
}

inline roll_back(n) {
    backup_node = NONE;
    replace_disk(n, BACKUP);
#ifndef ORIGINAL_TRUST_RESTORED_DISK
    // The disk names an old incarnation. A later one may have agreed to close the same range differently.
    CLOSED(n) = (backup_is_superseded -> WATERMARK(n) : CLOSED(n));
#endif
    record_loss(n, !backup_is_superseded);
    copy(BACKUP, EMPTY);
    backup_is_superseded = false
}

// The removed node's promise no longer counts, but it keeps running and sending.
inline remove(n) {
    restart(n);
#ifndef ORIGINAL_ANY_REPORTS
    end_round();
#endif
    members = members & ~BIT(n);
    copy(n, EMPTY);
    closed_report[n] = 1;
    pending = pending & ~(BIT(ANY) & ISSUED_BY(n));
    record_loss(n, false);
#ifdef BUG_REMOVAL_NOT_REPORTED
    unreported = lost
#endif
}

// ---- Properties. G8 is checked in `close`, and G6 in `step`.

#ifdef ORIGINAL_CACHED_SUMMARIES
// The last status messages, and the writes that were acknowledged before they were sent.
byte summary[3], due;
#define SUMMARY(s) summary[s]
#define DUE        due
#else
#define SUMMARY(s) COVERAGE(s)
#define DUE        ALL
#endif

#ifdef BUG_READ_WITHOUT_DELETE
#define SERVES(r) true
#else
#define SERVES(r) SUBSET(committed, COVERAGE(r))
#endif

// Whether a read from `r` warns while the owner `s` is reachable. With three owners, a read also warns
// unless two are reachable, so pairs cover every response without a warning.
#ifdef TODAY
#define WARNS(r, s) (!SERVES(r) || (pending & ~COVERAGE(r)))
#else
#define WARNS(r, s) (!SERVES(r) || IS_STALE(r, s) || LACKS(r, SUMMARY(s)))
#endif

inline check_safety() {
    CHECK(G1, SUBSET(REQUIRED, SURVIVING));
    for (i : 0 .. 2) {
        if
        :: IS_OWNER(i) ->
            set = REFLECTS(i);
            // A read that relies on the replica's own record, without asking its peers.
            CHECK(G3, SUBSET(REQUIRED & (COVERAGE(i) | BELOW(CLOSED(i))), set));
            CHECK(G4, !committed || !SERVES(i) || !IN(replica[i].row[0], BELOW(DELETE)));
            for (j : 0 .. 2) {
                CHECK(G3, i == j || SUBSET(REQUIRED & DUE & HOLDS(j), set) || WARNS(i, j))
            }
        :: else
        fi
    }
}

// G5, first half: when no repair step is possible, replicas are equal and reads do not warn. If all
// operations have been issued, no versions or tombstones remain either.
inline check_convergence() {
    for (i : 0 .. 2) {
        for (j : 0 .. 2) {
            if
            :: IS_OWNER(i) && IS_OWNER(j) ->
                CHECK(G5, replica[i].row[0] == replica[j].row[0] && replica[i].row[1] == replica[j].row[1]);
#ifdef CUT
                CHECK(G5, issued != ALL || WATERMARK(i) == CUT);
#else
                CHECK(G5, issued != ALL || SUBSET(COVERAGE(j), BELOW(WATERMARK(i))));
#endif
                CHECK(G5, !WARNS(i, j))
            :: else
            fi
        }
    }
}

// G5, second half: every repair step raises this bounded number, so repair ends once faults stop.
#define RANK(r) (128 * CLOSED(r) + FENCE(r) + WATERMARK(r) + COVERAGE(r) - pending)

// ---- Steps.

mtype = {
    Finish, ApplyDelete, Fetch, Fence, Close, Advance,
    Issue, Receive, Commit, Export, Import, StartRound, Report, EndRound, Poll,
    Crash, TakeBackup, RollBack, LoseDisk, Remove, CheckSafety, CheckConvergence
};

// The chosen step and its arguments. All are zero between steps.
mtype action;
bool is_repair;
byte node, peer, version;

inline step() {
    printf("step %e: node %d, peer %d, version %d\n", action, node, peer, version);
    rank = RANK(node);
    before = REFLECTS(node);
    if
    :: action == CheckSafety -> check_safety()
    :: action == CheckConvergence -> check_convergence()

    :: action == Issue -> issue(version)
    :: action == Receive -> receive(node, version)
    :: action == Commit -> committed = DELETES; pending = pending & ~DELETES
    :: action == Finish ->
        pending = pending & ~BIT(version);
        if
        :: version == ANY -> record_loss(node, true)
        :: else
        fi
    :: action == ApplyDelete -> apply_delete(node)

    :: action == Fetch -> request(node, peer); install(node, peer)
    :: action == Export ->
        slow_fetches--;
        request(node, peer);
        fetch_receiver = node;
        fetch_from = from;
        copy(IN_FLIGHT, peer);
        FENCE(IN_FLIGHT) = 1;
#ifdef BUG_DELETE_FILES_BEFORE_COPY
        if
        :: from == 0 -> copy(node, EMPTY)
        :: else
        fi
#endif
    :: action == Import -> from = fetch_from; install(node, IN_FLIGHT); end_fetch()

    :: action == Fence -> raise_fence(node, version)
    :: action == Close -> close(node, version)
    :: action == StartRound ->
        slow_rounds--;
        round_owner = node;
        round_limit = version;
        round_coverage = COVERAGE(node) & BELOW(version);
        round_waiting = members & OWNERS & ~BIT(node)
    :: action == Report -> round_waiting = round_waiting & ~BIT(peer)
    :: action == EndRound -> close(node, round_limit)
    :: action == Advance -> advance_watermark(node, version)
#ifdef ORIGINAL_CACHED_SUMMARIES
    :: action == Poll -> due = acknowledged; for (i : 0 .. 2) { summary[i] = COVERAGE(i) }
#endif

    :: action == Crash -> crashes--; restart(node)
    :: action == TakeBackup -> backup_node = node; copy(BACKUP, node)
    :: action == RollBack -> rollbacks--; roll_back(node)
    :: action == LoseDisk -> disk_losses--; replace_disk(node, EMPTY); record_loss(node, false)
    :: action == Remove -> removals--; remove(node)
    fi;

#ifndef ORIGINAL_REPORT_DURING_REBUILD
    // An owner abandons its rebuild before it takes part in a round.
    if
    :: fetch_from == 0 && (action == Close || (action == Report && fetch_receiver == peer)
            || (action == EndRound && fetch_receiver == node)) -> end_fetch()
    :: else
    fi;
#endif
    // A round is abandoned if its own replica changes below the limit.
    if
    :: round_owner == node && (CLOSED(node) >= round_limit
            || (COVERAGE(node) & BELOW(round_limit)) != round_coverage) -> end_round()
    :: else
    fi;
    closed_report[node] = MAX(closed_report[node], CLOSED(node));

    CHECK(G5, !is_repair || RANK(node) > rank);
    // Only a fault takes an acknowledged write from a replica.
    CHECK(G6, action == RollBack || action == LoseDisk || action == Remove
        || SUBSET(REQUIRED & before, REFLECTS(node)));
    action = 0; is_repair = false; node = 0; peer = 0; version = 0;
    i = 0; j = 0; set = 0; from = 0; before = 0; visible = 0; rank = 0
}

// Each of these expands to one option per combination of arguments that satisfies `guard`.
#define OPTION(name, guard, n, p, v) :: d_step { guard -> action = name; node = n; peer = p; version = v }
#define EACH_NODE(name, guard) \
    OPTION(name, guard(0), 0, 0, 0) OPTION(name, guard(1), 1, 0, 0) OPTION(name, guard(2), 2, 0, 0)
#define PAIR(name, guard, n, p) OPTION(name, guard(n, p), n, p, 0)
#define EACH_PAIR(name, guard) PAIR(name, guard, 0, 1) PAIR(name, guard, 0, 2) PAIR(name, guard, 1, 0) \
                               PAIR(name, guard, 1, 2) PAIR(name, guard, 2, 0) PAIR(name, guard, 2, 1)
#define EACH_VERSION(name, guard) \
    OPTION(name, guard(1), 0, 0, 1) OPTION(name, guard(2), 0, 0, 2) \
    OPTION(name, LAST >= 3 && guard(3), 0, 0, 3) OPTION(name, LAST >= 4 && guard(4), 0, 0, 4)
#define AT(name, guard, v) OPTION(name, v <= LAST + 1 && guard(0, v), 0, 0, v) \
    OPTION(name, v <= LAST + 1 && guard(1, v), 1, 0, v) OPTION(name, v <= LAST + 1 && guard(2, v), 2, 0, v)
#define EACH_NODE_AND_VERSION(name, guard) \
    AT(name, guard, 1) AT(name, guard, 2) AT(name, guard, 3) AT(name, guard, 4) AT(name, guard, 5)

#define CAN_APPLY_DELETE(r)   (IS_OWNER(r) && !SUBSET(committed, COVERAGE(r)))
#define CAN_CLOSE(r, v)       (CAN_START_ROUND(r, v) && AGREES(r, 0, v) && AGREES(r, 1, v) && AGREES(r, 2, v))
#define CAN_RECEIVE(r, v)     (IS_OWNER(r) && IN(v, issued & WRITES))
#define CAN_EXPORT(r, s)      (slow_fetches && fetch_receiver == NONE && CAN_FETCH(r, s))
#define CAN_IMPORT(r)         (fetch_receiver == r)
#define CAN_START_SLOW(r, v)  (slow_rounds && round_owner == NONE && CAN_START_ROUND(r, v))
#define CAN_REPORT(r, s)      (round_owner == r && IN(s, round_waiting) && AGREES(r, s, round_limit))
#define CAN_END_ROUND(r)      (round_owner == r && !round_waiting)
#define CAN_CRASH(n)          (crashes && IN(n, members))
#define CAN_TAKE_BACKUP(n)    (rollbacks && backup_node == NONE && IN(n, members & ROLLBACK_NODES))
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
            EACH_NODE_AND_VERSION(Fence, CAN_FENCE)
            EACH_NODE_AND_VERSION(Close, CAN_CLOSE)
            EACH_NODE_AND_VERSION(Advance, CAN_ADVANCE)
            :: else -> action = CheckConvergence
            fi;
            is_repair = (action != CheckConvergence)

        :: action = CheckSafety
        EACH_VERSION(Issue, CAN_ISSUE)
        EACH_NODE_AND_VERSION(Receive, CAN_RECEIVE)
        :: CAN_COMMIT -> action = Commit
#if SLOW_FETCHES
        EACH_PAIR(Export, CAN_EXPORT)
        EACH_NODE(Import, CAN_IMPORT)
#endif
#if SLOW_ROUNDS
        EACH_NODE_AND_VERSION(StartRound, CAN_START_SLOW)
        EACH_PAIR(Report, CAN_REPORT)
        EACH_NODE(EndRound, CAN_END_ROUND)
#endif
#ifdef ORIGINAL_CACHED_SUMMARIES
        :: action = Poll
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
