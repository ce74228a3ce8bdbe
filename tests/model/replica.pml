// What one replica does: store batches and deletes, catch up, rebuild, and raise its watermark and base.
// See coverage.pml.

// ---- The engine.

// A row below the saved watermark has no version, so it loses to every row and delete that arrives later.
#define ROW_VERSION(r, point) (ROW(r, point) < SAVED(r) -> 0 : ROW(r, point))

#ifdef BUG_NO_TOMBSTONE
#define HAS_TOMBSTONE(r) false
#else
#define HAS_TOMBSTONE(r) (COVERAGE(r) & DELETES & FROM(SAVED(r)))
#endif

inline put_row(r, v) {
    if
    :: v > ROW_VERSION(r, POINT(v)) && !(POINT(v) == 0 && v < DELETE && HAS_TOMBSTONE(r)) ->
        ROW(r, POINT(v)) = v
    :: else
    fi
}

inline apply_delete(r) {
    ROW(r, 0) = (ROW_VERSION(r, 0) < DELETE -> 0 : ROW(r, 0));
    COVERAGE(r) = COVERAGE(r) | DELETES
}

#define HAS_DELETES(r) SUBSET(committed, COVERAGE(r) | BELOW(WATERMARK(r)))

// A manifest can have a lower watermark than the one in memory.
#define CAN_SAVE(r, v) (IS_OWNER(r) && v > SAVED(r) && v <= WATERMARK(r) && IS_LIMIT(v))

inline save(r, v) {
    SAVED(r) = v;
    SAVED_REQUIRED(r) = REQUIRED(r)
}

// ---- Batches.

#ifdef BUG_NO_FENCE
#define REFUSES(r, v) (v < WATERMARK(r))
#else
#define REFUSES(r, v) (v < FENCE(r) || v < WATERMARK(r))
#endif

#ifdef BUG_DUPLICATE_BELOW_WATERMARK
#define IS_DUPLICATE(r, v) (IN(v, COVERAGE(r)) || v < WATERMARK(r))
#else
#define IS_DUPLICATE(r, v) IN(v, COVERAGE(r))
#endif

// Until a restart loses a fence, every stored batch counts as acknowledged, even a late one or one from a
// removed node. After that, only one that a member is still waiting for does.
#ifdef BUG_NO_MEMBERSHIP_CHECK
#define IS_AWAITED(v) (NO_RESTARTS || IN(v, pending))
#else
#define IS_AWAITED(v) (NO_RESTARTS || IN(v, pending & OF_MEMBERS))
#endif

inline acknowledge(v) {
    if
    :: IS_AWAITED(v) -> acknowledged = acknowledged | BIT(v); lost = lost & ~BIT(v)
    :: else
    fi
}

#define CAN_RECEIVE(r, v) (IS_OWNER(r) && IN(v, issued & WRITES) && (IS_DUPLICATE(r, v) || !REFUSES(r, v)))

inline receive(r, v) {
    if
    :: !IS_DUPLICATE(r, v) ->
        put_row(r, v);
        COVERAGE(r) = COVERAGE(r) | BIT(v);
        has_late_operation = has_late_operation || (DISKS_INTACT && !IS_AWAITED(v))
    :: else
    fi;
    acknowledge(v)
}

// ---- Comparing replicas. `r` is the replica, and `s` is a peer or a snapshot of one.

// The parts of `ranges` that `r` lacks and that end at or above `v`. Subtraction comes first.
#define LACKS(r, ranges, v) ENDING_FROM((ranges) & ~COVERAGE(r), v)

#ifdef BUG_BASE_ONLY_IF_LACKING
#define IS_BELOW_BASE(r, ranges, base) (WATERMARK(r) < base && LACKS(r, ranges, WATERMARK(r)))
#else
#define IS_BELOW_BASE(r, ranges, base) (WATERMARK(r) < base)
#endif

#ifdef BUG_NO_REQUIRED
#define LACKS_REQUIRED(r, s) false
#else
#define LACKS_REQUIRED(r, s) LACKS(r, REQUIRED(s), WATERMARK(r))
#endif

// Whether `r` lacks a range that ends between its watermark and the higher one of `s`.
#ifdef BUG_STALE_ONLY_BY_REQUIRED
#define LACKS_FINAL(r, s) false
#else
#define LACKS_FINAL(r, s) (LACKS(r, COVERAGE(s), WATERMARK(r)) & ~LACKS(r, COVERAGE(s), WATERMARK(s)))
#endif

#define IS_STALE(r, s) (IS_BELOW_BASE(r, COVERAGE(s), BASE(s)) || LACKS_REQUIRED(r, s) || LACKS_FINAL(r, s))

// Whether `s` has a range that `r` lacks and that ends between the base and the watermark of `r`.
#define HAS_EXTRA(s, r) (LACKS(r, COVERAGE(s), BASE(r)) != LACKS(r, COVERAGE(s), WATERMARK(r)))
#ifdef BUG_NO_DIVERGENCE_RULE
#define DIVERGE(r, s) false
#else
#define DIVERGE(r, s) (HAS_EXTRA(r, s) || HAS_EXTRA(s, r))
#endif

// Of two replicas that diverge, the one with the lower watermark and node ID is rebuilt.
#define OUTRANKS(s, r) (WATERMARK(r) < WATERMARK(s) || (WATERMARK(r) == WATERMARK(s) && r < s))
#define LOSES_TO(r, s) (OUTRANKS(s, r) && DIVERGE(r, s))
#ifdef BUG_REBUILD_FROM_LOSER
#define IS_LOSER(s) false
#else
#define IS_LOSER(s) \
    (OF_OWNER(0, LOSES_TO(s, 0)) || OF_OWNER(1, LOSES_TO(s, 1)) || OF_OWNER(2, LOSES_TO(s, 2)))
#endif

// ---- Catching up and rebuilding.

#ifdef BUG_REBUILD_BELOW_BASE
#define COVERS_REQUIRED(s, r) (!LACKS(s, REQUIRED(r), WATERMARK(s)))
#else
#define COVERS_REQUIRED(s, r) (!LACKS(s, REQUIRED(r), WATERMARK(s)) && WATERMARK(s) >= BASE(r))
#endif
#define MAY_REBUILD(r, s)   (WATERMARK(s) >= WATERMARK(r) || COVERS_REQUIRED(s, r))
#define NEEDS_REBUILD(r, s) (IS_STALE(r, s) || (LOSES_TO(r, s) && !IS_LOSER(s)))

#define CAN_REPAIR(r, s) (IS_OWNER(r) && IS_OWNER(s) && fetch_receiver != r)
// The source of a rebuild writes a manifest first.
#define CAN_COPY(r, s)   (SAVED(s) == WATERMARK(s) && MAY_REBUILD(r, s))
#define CAN_FETCH(r, s) \
    (CAN_REPAIR(r, s) && (NEEDS_REBUILD(r, s) -> CAN_COPY(r, s) : LACKS(r, COVERAGE(s), WATERMARK(r))))

// Sets `from` to the lowest version to fetch, or to 0 for a rebuild.
inline request(r, s) {
    if
    :: NEEDS_REBUILD(r, s) -> from = 0
    :: else ->
        set = LACKS(r, COVERAGE(s), WATERMARK(r));
        // The first range of a stream starts at 1, and any other just after the previous batch.
#if HAS_STREAM
        from = (set == BIT(3) && is_one_stream -> 2 : 1);
#else
        from = 1;
#endif
        from = MAX(from, WATERMARK(r))
    fi
}

// Adds the rows of `s` from version `lowest` on, and its tombstones and ranges from the watermark of `r` on.
inline merge(r, s, lowest) {
#ifdef BUG_ADOPT_ALL_RANGES
    set = LACKS(r, COVERAGE(s), BASE(r));
#else
    set = LACKS(r, COVERAGE(s), WATERMARK(r));
#endif
    if
#ifdef BUG_APPLY_ALL_TOMBSTONES
    :: HAS_TOMBSTONE(s) -> apply_delete(r)
#else
    :: HAS_TOMBSTONE(s) && DELETE >= WATERMARK(r) -> apply_delete(r)
#endif
    :: else
    fi;
    for (i : 0 .. 1) {
        j = ROW_VERSION(s, i);
        if
        :: j >= lowest -> put_row(r, j)
        :: else
        fi
    }
    COVERAGE(r) = COVERAGE(r) | set;
#ifndef BUG_NO_ANTI_ENTROPY
    // An adopted range may contain a batch whose rows were not sent.
    j = MAX(WATERMARK(r), SAVED(s));
    needs_anti_entropy = needs_anti_entropy || (ENDING_FROM(set, j) & BELOW(j))
#endif
}

inline drop_ranges(r, v) {
    BASE(r) = v;
    COVERAGE(r) = ENDING_FROM(COVERAGE(r), v);
    REQUIRED(r) = ENDING_FROM(REQUIRED(r), v);
    SAVED_REQUIRED(r) = ENDING_FROM(SAVED_REQUIRED(r), v)
}

// More rebuilds than this in one run count as a loop.
#define MAX_REBUILDS 8

inline rebuild(r, s) {
    // A healthy replica is never replaced.
    CHECK(G6, !DISKS_INTACT || has_late_operation || forced_rebuilds < FORCED_REBUILDS);
    rebuilds++;
    CHECK(G5, rebuilds <= MAX_REBUILDS);
    load(SET_ASIDE, r);
    WATERMARK(SET_ASIDE) = WATERMARK(r);
    REQUIRED(SET_ASIDE) = REQUIRED(r);
    FENCE(SET_ASIDE) = FENCE(r);
    load(r, s);
#ifndef BUG_REBUILD_DROPS_NEW_WRITES
    merge(r, SET_ASIDE, WATERMARK(r));
#endif
    FENCE(r) = FENCE(SET_ASIDE);
    WATERMARK(r) = MAX(WATERMARK(r), WATERMARK(SET_ASIDE));
    REQUIRED(r) = (REQUIRED(r) | REQUIRED(SET_ASIDE)) & COVERAGE(r);
    from = MAX(SAVED(r), SAVED(SET_ASIDE));
    save(r, from);
    from = MAX(BASE(r), BASE(SET_ASIDE));
    drop_ranges(r, from);
    load(SET_ASIDE, EMPTY)
}

// Installs the response to `request`.
inline install(r, s) {
    if
    :: from == 0 && MAY_REBUILD(r, s) -> rebuild(r, s)
    :: from != 0 -> merge(r, s, from)
    :: else
    fi
}

// ---- The fence.

// The operations that hold back a promise. A clock is below every version that is not yet issued.
#if defined(BUG_PROMISE_IGNORES_HINTS)
#define UNSENT (~issued | (pending & DELETES))
#elif defined(BUG_CLOCK_FROM_DISK)
#define UNSENT (pending & (DELETES | BIT(ANY)))
byte highest_fence;
#else
#define UNSENT (~issued | (pending & (DELETES | BIT(ANY))))
#endif
#define OUTSTANDING ((UNSENT & OF_MEMBERS) | (pending & committed))

#ifdef CUT
#define IS_LIMIT(v) (v == CUT)
#else
#define IS_LIMIT(v) true
#endif
#define CAN_FENCE(r, v) (IS_OWNER(r) && v > FENCE(r) && !(OUTSTANDING & BELOW(v)) && IS_LIMIT(v))

inline raise_fence(r, v) {
#ifdef BUG_CLOCK_FROM_DISK
    highest_fence = MAX(highest_fence, v);
#endif
    pending = pending & ~(OF_MEMBERS & BELOW(v) & ~BIT(ANY));
    FENCE(r) = v
}

// ---- Raising the watermark of `r` to `v`, in a round of two stages.

#define STORED (OF_OWNER(0, COVERAGE(0)) | OF_OWNER(1, COVERAGE(1)) | OF_OWNER(2, COVERAGE(2)))

// Stage 1: whether the snapshot of `s` can be used.
#ifdef BUG_SAMPLE_WHILE_REPAIRING
#define IS_SETTLED(s) true
#else
#define IS_SETTLED(s) (fetch_receiver != s)
#endif
#ifdef BUG_RAISE_BELOW_BASE
#define IS_USABLE(r, s, v) (FENCE(s) >= v && IS_SETTLED(s))
#else
#define IS_USABLE(r, s, v) (FENCE(s) >= v && IS_SETTLED(s) && !IS_BELOW_BASE(r, COVERAGE(s), BASE(s)))
#endif

// Stage 2: whether the snapshot of `s` contains the union of those of stage 1.
#define CONTAINS(s, ranges) (!LACKS(s, ranges, BASE(s)))

#define AGREES(r, s, v) (IS_USABLE(r, s, v) && CONTAINS(s, STORED))
#define CAN_TARGET(r, v) (IS_OWNER(r) && v > WATERMARK(r) && IS_LIMIT(v))
#ifdef CUT
#define IS_NEEDED(ranges, v) (ranges)
#else
#define IS_NEEDED(ranges, v) ((ranges) & FROM(v - 1))
#endif
#define CAN_RAISE(r, v) \
    (CAN_TARGET(r, v) && fetch_receiver != r && IS_NEEDED(STORED, v) && ALL_OWNERS(AGREES, r, v))

inline raise_watermark(r, v, ranges) {
    WATERMARK(r) = v;
    REQUIRED(r) = ENDING_FROM(REQUIRED(r) | ranges, BASE(r)) & COVERAGE(r)
}

inline end_round() {
    round_owner = NONE;
    unsampled = 0;
    unconfirmed = 0;
    round_limit = 0;
    round_union = 0;
    for (i : 0 .. 2) { sampled_coverage[i] = 0; sampled_base[i] = 0 }
}

// Takes the snapshot of `s` for stage 1. After the last one, stage 2 tries the same snapshots first.
inline sample(s) {
    unsampled = unsampled & ~BIT(s);
    round_union = round_union | COVERAGE(s);
    sampled_coverage[s] = COVERAGE(s);
    sampled_base[s] = BASE(s);
    for (i : 0 .. 2) {
        if
        :: !unsampled ->
            set = ENDING_FROM(round_union & ~sampled_coverage[i], sampled_base[i]);
            unconfirmed = unconfirmed | (set && IS_OWNER(i) -> BIT(i) : 0);
            sampled_coverage[i] = 0;
            sampled_base[i] = 0
        :: else
        fi
    }
}

// ---- Raising the base of `r` to `v`.

#ifdef BUG_BASE_IGNORES_DIVERGENCE
#define HAS_SAVED(r, s, v) (SAVED(s) >= v)
#else
#define HAS_SAVED(r, s, v) (SAVED(s) >= v && !DIVERGE(r, s))
#endif
#define CAN_RAISE_BASE(r, v) \
    (IS_OWNER(r) && fetch_receiver != r && v > BASE(r) && IS_LIMIT(v) && ALL_OWNERS(HAS_SAVED, r, v))

// The batches below `v` that `r` lacks in ranges of `s` that end too high to show a divergence.
#define HIDDEN(r, s, v) (LACKS(r, COVERAGE(s), WATERMARK(r)) & FROM(BASE(r)) & BELOW(v))

inline raise_base(r, v) {
#ifndef BUG_NO_ANTI_ENTROPY
    for (i : 0 .. 2) {
        needs_anti_entropy = needs_anti_entropy || OF_OWNER(i, HIDDEN(r, i, v) | HIDDEN(i, r, v))
    }
#endif
    drop_ranges(r, v)
}
