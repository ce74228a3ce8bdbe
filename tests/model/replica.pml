// What one replica does: store batches and deletes, fetch, close holes and advance its watermark.
// See coverage.pml.

// ---- The engine (engine/src/store/versions.rs).

// A row below the watermark has no version, so it loses to every row and delete that arrives later.
#define ROW_VERSION(r, point) (replica[r].row[point] < WATERMARK(r) -> 0 : replica[r].row[point])

#ifdef BUG_NO_TOMBSTONE
#define HAS_TOMBSTONE(r) false
#else
#define HAS_TOMBSTONE(r) ((COVERAGE(r) & DELETES) && DELETE >= WATERMARK(r))
#endif

inline put_row(r, v) {
    if
    :: v > ROW_VERSION(r, POINT(v)) && !(POINT(v) == 0 && v < DELETE && HAS_TOMBSTONE(r)) ->
        replica[r].row[POINT(v)] = v
    :: else
    fi
}

inline apply_delete(r) {
    replica[r].row[0] = (ROW_VERSION(r, 0) < DELETE -> 0 : replica[r].row[0]);
    COVERAGE(r) = COVERAGE(r) | DELETES
}

// ---- Batches.

#ifdef ORIGINAL_NO_FENCE
#define REFUSES(r, v) (v < CLOSED(r))
#else
#define REFUSES(r, v) (v < FENCE(r))
#endif

// While all disks are intact, every stored batch counts as acknowledged, even a late one or one from a
// removed node. After that, only one that a member is still waiting for does.
#define IS_AWAITED(v) (DISKS_INTACT || IN(v, pending & OF_MEMBERS))

inline acknowledge(v) {
    if
    :: IS_AWAITED(v) ->
        acknowledged = acknowledged | BIT(v);
        lost = lost & ~BIT(v);
        unreported = unreported & lost;
        silent = silent & lost
    :: else
    fi
}

inline receive(r, v) {
    if
    :: REFUSES(r, v) ->
#ifdef ORIGINAL_COVERED_IS_DUPLICATE
        if
        :: IN(v, COVERAGE(r)) -> acknowledge(v)
        :: else
        fi;
#endif
        skip
    :: else ->
        put_row(r, v);
#ifdef BUG_NO_CHAIN
        COVERAGE(r) = COVERAGE(r) | earlier[v];
#endif
        COVERAGE(r) = COVERAGE(r) | BIT(v);
        acknowledge(v)
    fi
}

// ---- Catching up and rebuilding. `r` is the replica, and `s` is a peer or a snapshot of one.

// The batches that `r` stored although `s` closed them as holes.
#define EXTRA(r, s) (COVERAGE(r) & ~COVERAGE(s) & WRITES & FROM(CLOSED(r)) & BELOW(CLOSED(s)))

#ifdef ORIGINAL_STALE_ONLY_IF_BEHIND
#define IS_STALE(r, s) (CLOSED(r) < WATERMARK(s))
#else
#define IS_STALE(r, s) (CLOSED(r) < WATERMARK(s) || EXTRA(r, s))
#endif

// The batches among `summary` that `r` can still add.
#define LACKS(r, summary) ((summary) & ~COVERAGE(r) & WRITES & FROM(CLOSED(r)))

// The batches that the previous versions in the coverage of `r` prove to exist.
#define PREDECESSORS(r, v) (v <= LAST && IN(v, COVERAGE(r) & FROM(WATERMARK(r))) -> earlier[MIN(v, LAST)] : 0)
#define CHAINED(r)         (PREDECESSORS(r, 3) | PREDECESSORS(r, 4))

#ifdef BUG_FETCH_ONLY_CHAINED
#define WANTS(r, s) LACKS(r, COVERAGE(s) & CHAINED(r))
#else
#define WANTS(r, s) LACKS(r, COVERAGE(s))
#endif

#define CAN_FETCH(r, s) (IS_OWNER(r) && IS_OWNER(s) && (IS_STALE(r, s) || (WANTS(r, s) && !IS_STALE(s, r))))

inline lowest(result, versions) {
    result = 1;
    do
    :: result <= LAST && !IN(result, versions) -> result++
    :: else -> break
    od
}

// Sets `from` to the lowest version to fetch, or to 0 for a rebuild.
inline request(r, s) {
    if
    :: IS_STALE(r, s) -> from = 0
    :: else -> set = WANTS(r, s); lowest(from, set)
    fi
}

// Adds the rows and the coverage of `s` with versions in `set`, and its deletes.
inline merge(r, s) {
    for (i : 0 .. 1) {
        j = replica[s].row[i];
        if
        :: IN(j, set) -> put_row(r, j)
        :: else
        fi
    }
    COVERAGE(r) = COVERAGE(r) | (COVERAGE(s) & WRITES & set);
    if
    :: COVERAGE(s) & ~COVERAGE(r) & DELETES -> apply_delete(r)
    :: else
    fi
}

inline catch_up(r, s) {
#if defined(BUG_FETCH_ONLY_THE_HOLE)
    set = BIT(from);
#elif defined(ORIGINAL_IMPORT_EVERYTHING)
    set = FROM(from);
#else
    set = FROM(from) & FROM(CLOSED(r));
#endif
    merge(r, s)
}

inline rebuild(r, s) {
    CHECK(G6, !DISKS_INTACT || members != 7); // A healthy replica is never replaced.
    copy(SET_ASIDE, r);
    copy(r, s);
    FENCE(r) = MAX(FENCE(SET_ASIDE), CLOSED(s));
#ifndef BUG_REBUILD_DROPS_NEW_WRITES
    set = FROM(CLOSED(s));
    merge(r, SET_ASIDE);
#endif
    copy(SET_ASIDE, EMPTY)
}

// Installs the response to `request`, unless the replica now needs the other kind of fetch.
inline install(r, s) {
    if
    :: from == 0 && IS_STALE(r, s) -> rebuild(r, s)
    :: from != 0 && !IS_STALE(r, s) -> catch_up(r, s)
    :: else
    fi
}

// ---- Closing holes.

// The operations that the members may still send. The lowest one is the lowest promise.
#if defined(BUG_PROMISE_IGNORES_HINTS)
#define UNSENT (~issued | (pending & DELETES))
#elif defined(ORIGINAL_CLOCK_FROM_DISK)
#define UNSENT (pending & (DELETES | BIT(ANY)))
#elif defined(TODAY)
#define UNSENT (~issued | pending)
#else
#define UNSENT (~issued | (pending & (DELETES | BIT(ANY))))
#endif
#define OUTSTANDING (UNSENT & OF_MEMBERS)

#define OF_OWNER(n, value, otherwise) (IS_OWNER(n) -> value : otherwise)
#define STORED (OF_OWNER(0, COVERAGE(0), 0) | OF_OWNER(1, COVERAGE(1), 0) | OF_OWNER(2, COVERAGE(2), 0))

// A fence passes no promise, and stops just above the shard's newest change.
#ifdef CUT
#define IS_LIMIT(v) (v == CUT)
#else
#define IS_LIMIT(v) (STORED & FROM(v - 1))
#endif
#define CAN_FENCE(r, v) (IS_OWNER(r) && v > FENCE(r) && !(OUTSTANDING & BELOW(v)) && IS_LIMIT(v))

inline raise_fence(r, v) {
    pending = pending & ~(OF_MEMBERS & BELOW(v) & ~BIT(ANY));
    FENCE(r) = v
}

// Whether the report of `s` lets `r` close everything below `v`.
#define AGREES(r, s, v) (!IS_OWNER(s) || (FENCE(s) >= v && !IS_STALE(r, s) && !IS_STALE(s, r) \
    && !((COVERAGE(r) ^ COVERAGE(s)) & FROM(WATERMARK(r)) & FROM(WATERMARK(s)) & BELOW(v))))

#define ALL_FENCED(v) (OF_OWNER(0, FENCE(0), v) >= v && OF_OWNER(1, FENCE(1), v) >= v \
                    && OF_OWNER(2, FENCE(2), v) >= v)
#define CAN_START_ROUND(r, v) (IS_OWNER(r) && v > CLOSED(r) && ALL_FENCED(v) && !ALL_FENCED(v + 1) \
    && SUBSET(committed & BELOW(v), COVERAGE(r)))

inline close(r, v) {
    // The holes that a later batch or a running coordinator reveals are reported as possible loss.
    visible = (CHAINED(r) | live) & BELOW(v);
#ifndef ORIGINAL_CLOSE_SILENTLY
    unreported = unreported & ~(visible & ~COVERAGE(r));
#endif
#ifdef ORIGINAL_DETECTS_EVERY_ROLLBACK
    CHECK(G8, SUBSET(unreported & BELOW(v), REFLECTS(r)));
#else
    CHECK(G8, SUBSET(unreported & BELOW(v), REFLECTS(r) | (silent & ~visible)));
#endif
    CLOSED(r) = v
}

// ---- The watermark. Reports can be old, so it can pass an owner that has been rolled back since.

#ifdef BUG_WATERMARK_IGNORES_PEERS
#define ALL_CLOSED(v) true
#else
#define ALL_CLOSED(v) (OF_OWNER(0, closed_report[0], v) >= v && OF_OWNER(1, closed_report[1], v) >= v \
                    && OF_OWNER(2, closed_report[2], v) >= v)
#endif
#define CAN_ADVANCE(r, v) (IS_OWNER(r) && v > WATERMARK(r) && v <= CLOSED(r) && ALL_CLOSED(v))

inline advance_watermark(r, v) {
    WATERMARK(r) = v;
    COVERAGE(r) = COVERAGE(r) | (WRITES & BELOW(v))
}
