/*
 * The confirmed read protocol: gets of one key from a Raft group under elections, pauses,
 * crashes and delayed messages. README.md maps the model to the implementation.
 *
 * Bounds are set with -D: N (voters), TERMS, WRITES and CRASHES. RECONFIG adds a fourth
 * replica and changes the voters from {0,1,2} to {0,2,3} by joint consensus.
 * checks.go lists the definitions that select deliberately broken variants.
 */

#ifdef RECONFIG
#define N 4
#endif
#ifndef N
#define N 3
#endif
#ifndef TERMS
#define TERMS 2
#endif
#ifndef WRITES
#define WRITES 1
#endif
#ifndef CRASHES
#define CRASHES 1
#endif

/* Log capacity: the initial entry, one per later leader, the writes, and one more for
 * variants in which a term can have two leaders. */
#ifdef RECONFIG
#define LEN (TERMS + WRITES + 2)
#elif defined(TERM_FORGOTTEN) || defined(REQUEST_BEFORE_SYNC)
#define LEN (TERMS + WRITES + 1)
#else
#define LEN (TERMS + WRITES)
#endif

/* An entry encodes its term and its kind: empty, a write or a configuration change. */
#define ENTRY(term, kind) ((term) * 8 + (kind))
#define TERM(e) ((e) / 8)
#define KIND(e) ((e) % 8)
#define EMPTY 0
#define JOINT 6		/* enter the joint configuration */
#define NEXT 7		/* leave the joint configuration */
#define IS_WRITE(e) (KIND(e) >= 1 && KIND(e) <= 5)
#define IS_CHANGE(e) (KIND(e) >= JOINT)

/* Sets of replicas are bit masks. */
#define BIT(i) (1 << (i))
#define SIZE(s) (((s) & 1) + (((s) >> 1) & 1) + (((s) >> 2) & 1) + (((s) >> 3) & 1) + (((s) >> 4) & 1))
#ifdef RECONFIG
#define OLD_VOTERS 7	/* 0, 1, 2 */
#define NEW_VOTERS 13	/* 0, 2, 3 */
#define MAJORITY(s, voters) (2 * SIZE((s) & (voters)) > SIZE(voters))
#define QUORUM(s, config) ((config == 2 || MAJORITY(s, OLD_VOTERS)) && (config == 0 || MAJORITY(s, NEW_VOTERS)))
#define VOTES(i, config) ((config != 2 && (BIT(i) & OLD_VOTERS)) || (config != 0 && (BIT(i) & NEW_VOTERS)))
#else
#define QUORUM(s, config) (2 * SIZE(s) > N)
#define VOTES(i, config) true
#endif

/* GUIDE prunes the search toward a known counterexample. */
#ifdef CONFIG_NOT_CHECKED
#define GUIDE(condition) (condition)
#else
#define GUIDE(condition) true
#endif

#define FOLLOWER 0
#define CANDIDATE 1
#define LEADER 2

/* ---- replicas ---- */

/* On disk. */
byte diskTerm[N] = 1;
byte diskVote[N];		/* ID + 1 of the candidate voted for in diskTerm, or 0 */
byte log[N * LEN];
byte last[N] = 1;		/* entries in log */
byte commit[N] = 1;

/* In memory. */
byte term[N] = 1;		/* Raft's current term */
byte role[N];
byte applied[N] = 1;		/* last index published in the arena */

/* The control record. */
byte publishedTerm[N] = 1;
byte served[N];
#ifdef RECONFIG
byte config[N];			/* 0: old voters, 1: both, 2: new */
#define CONFIG(i) config[i]
#else
#define CONFIG(i) 0
#endif

/* ---- messages: may be delayed, reordered, duplicated or lost ---- */

byte votes[(TERMS + 1) * N];	/* granted votes, by term and candidate */
byte sent[(TERMS + 1) * LEN];	/* the log that the leader of a term sends */
byte sentLast[TERMS + 1];
byte sentCommit[TERMS + 1];
byte leaderOf[TERMS + 1];	/* ID + 1 of the term's leader while it leads, or 0 */
byte acked[(TERMS + 1) * N];	/* last durable index acknowledged to the leader */
#define VOTESFOR(t, i) votes[(t) * N + (i)]
#define SENT(t, k) sent[(t) * LEN + (k)]
#define ACKED(t, i) acked[(t) * N + (i)]
#define LOG(i, k) log[(i) * LEN + (k)]

/* ---- writers ---- */

byte writes;			/* proposed so far */
byte proposer[WRITES + 1];	/* ID + 1 of the replica that owes the write a response */
byte proposedAt[WRITES + 1];

/* ---- routes cached by clients ---- */

byte route[TERMS + 1];		/* ID + 1 of the replica seen serving the term; 0 once it crashes */
#ifdef CONFIG_NOT_CHECKED
byte routeConfig[TERMS + 1];
#endif

byte crashes;

/* ---- ghost state, used only by assertions ---- */

byte chosen[LEN];		/* committed entries */
byte chosenLast = 1;
byte floor = 1;			/* newest write acknowledged or returned by a get */

/* ---- the reader ---- */

#define IDLE 0
#define STARTED 1		/* one-sided: started, leader not read yet */
#define HAVE_FIRST 2		/* one-sided: read the leader's object */
#define HAVE_BOTH 3		/* one-sided: then read the leader's control record */
#define ASKED 4			/* gRPC: the leader received the request */
#define QUORUM_CONFIRMED 5		/* gRPC: a quorum confirmed the leader */
#define ENGINE_READ 6		/* gRPC: the leader read its engine */
byte get;
byte getTerm;			/* term of the route, which identifies the leader */
byte getConfig;
byte getFloor;			/* value of the floor variable when the get began */
byte getIndex;			/* log index of the value read */
byte getKind;			/* identity of the write that was read */
byte getSeen;			/* voters that confirmed the term */
#define L (route[getTerm] - 1)

#ifdef FROZEN
/* The control record of a dead process, still readable through a stale mapping. */
byte frozen;			/* ID + 1 of that replica, or 0 */
byte frozenTerm;
#endif

hidden byte k, n, s, e;		/* scratch variables, valid within one step */

inline endGet() {
	get = IDLE; getTerm = 0; getConfig = 0; getFloor = 0; getIndex = 0; getKind = 0; getSeen = 0
}

/* A returned value must be the committed write at its index, and no older than any write
 * acknowledged or returned before the get began. */
inline returnValue() {
	printf("get: returns index %d\n", getIndex);
	assert(getIndex <= chosenLast);
	assert(getIndex == 1 || KIND(chosen[getIndex - 1]) == getKind);
	assert(getIndex >= getFloor);
	if :: getIndex > floor -> floor = getIndex :: else fi;
	endGet()
}

inline follow(i) {
	if
	:: role[i] == LEADER ->
		leaderOf[term[i]] = 0;
		k = 0;
		do
		:: k < N -> ACKED(term[i], k) = 0; k++
		:: else -> break
		od
	:: else
	fi;
	role[i] = FOLLOWER;
	served[i] = 0
}

inline persistTerm(i) {
	if
	:: diskTerm[i] < term[i] -> diskTerm[i] = term[i]; diskVote[i] = (role[i] != FOLLOWER -> i + 1 : 0)
	:: else
	fi
}

inline raiseTerm(i) {
	follow(i);
	term[i] = term[i] + 1;
	printf("replica %d: raises its term to %d\n", i, term[i]);
#ifndef TERM_AFTER_MESSAGE
	publishedTerm[i] = term[i];
#endif
#ifndef REQUEST_BEFORE_SYNC
	if
	:: crashes == CRASHES -> persistTerm(i)	/* no crash remains, so the timing is irrelevant */
	:: else
	fi
#endif
}

#define LAST_TERM(i) TERM(LOG(i, last[i] - 1))
#define UP_TO_DATE(j, i) (LAST_TERM(j) > LAST_TERM(i) || (LAST_TERM(j) == LAST_TERM(i) && last[j] >= last[i]))

/* Votes and vote requests are sent only after they are durable. */
#define MAY_VOTE(i, j) (role[j] == CANDIDATE && term[j] == term[i] && !(VOTESFOR(term[i], j) & BIT(i)) && \
	(diskTerm[i] < term[i] || diskVote[i] == 0 || diskVote[i] == j + 1) && \
	(i == j || (role[i] == FOLLOWER && UP_TO_DATE(j, i))))

inline vote(voter, candidate) {
	printf("replica %d: votes for %d in term %d\n", voter, candidate, term[voter]);
	persistTerm(voter);
	diskVote[voter] = candidate + 1;
	VOTESFOR(term[voter], candidate) = VOTESFOR(term[voter], candidate) | BIT(voter)
}

inline append(i, kind) {
	SENT(term[i], sentLast[term[i]]) = ENTRY(term[i], kind);
	sentLast[term[i]] = sentLast[term[i]] + 1
}

inline lead(i) {
	printf("replica %d: leads term %d\n", i, term[i]);
	role[i] = LEADER;
	leaderOf[term[i]] = i + 1;
	VOTESFOR(term[i], i) = 0;
	k = 0;
	do
	:: k < LEN -> SENT(term[i], k) = LOG(i, k); k++
	:: else -> break
	od;
	sentLast[term[i]] = last[i];
	sentCommit[term[i]] = 1;
	append(i, EMPTY);
#ifdef SERVED_EARLY
	served[i] = term[i];
#endif
#if defined(SERVED_EARLY) || defined(SERVED_NOT_CHECKED) || defined(POSTED_TOGETHER)
	route[term[i]] = i + 1	/* the route exists before the term is served */
#endif
}

/* Sets k to the length of the log prefix that matches the leader's, comparing terms only. */
inline match(i) {
	k = 0;
	do
	:: k < last[i] && k < sentLast[term[i]] && TERM(LOG(i, k)) == TERM(SENT(term[i], k)) -> k++
	:: else -> break
	od
}

/* Sets n to the lowest commit index that can be on disk with this log. The entry that leaves
 * the joint configuration is sent only after the one that enters it commits. */
inline minCommit(i) {
	n = 1;
#ifdef RECONFIG
	e = 0;
	do
	:: e < last[i] && KIND(LOG(i, e)) != JOINT -> e++
	:: else -> break
	od;
	n = e + 1;
	do
	:: e < last[i] && KIND(LOG(i, e)) != NEXT -> e++
	:: else -> break
	od;
	if :: e == last[i] -> n = 1 :: else fi
#endif
}

/* Persists the next entry from the leader and acknowledges it. The leader also takes this
 * step. */
inline store(i) {
	match(i);
	persistTerm(i);
	if :: role[i] == CANDIDATE -> role[i] = FOLLOWER :: else fi;
	if
	:: k < sentLast[term[i]] ->
		LOG(i, k) = SENT(term[i], k);
		k++;
		last[i] = k;
		printf("replica %d: has entry %d (term %d, kind %d) on disk\n", i, k, TERM(LOG(i, k - 1)), KIND(LOG(i, k - 1)));
		minCommit(i);
		if :: n > commit[i] -> commit[i] = n :: else fi;
		n = k;
		do
		:: n < LEN -> LOG(i, n) = 0; n++
		:: else -> break
		od
	:: else
	fi;
	if :: leaderOf[term[i]] != 0 -> ACKED(term[i], i) = k :: else fi
}

inline learnCommit(i) {
	match(i);
	if :: k > sentCommit[term[i]] -> k = sentCommit[term[i]] :: else fi;
	if :: k > commit[i] -> commit[i] = k :: else fi
}

/* Sets n to the next index that the leader may commit, 0 if there is none. */
inline nextCommit(i) {
	n = 0;
	k = commit[i] + 1;
	do
	:: k <= sentLast[term[i]] && n == 0 ->
		s = 0;
		e = 0;
		do
		:: e < N -> s = s | (BIT(e) * (ACKED(term[i], e) >= k)); e++
		:: else -> break
		od;
		if
		:: TERM(SENT(term[i], k - 1)) == term[i] && QUORUM(s, CONFIG(i)) -> n = k
		:: else
		fi;
		k++
	:: else -> break
	od
}

inline choose(i) {
	printf("replica %d: commits up to %d\n", i, n);
	commit[i] = n;
	sentCommit[term[i]] = n;
	k = 0;
	do
	:: k < n ->
		if
		:: k < chosenLast -> assert(chosen[k] == SENT(term[i], k))	/* Raft's state machine safety */
		:: else -> chosen[k] = SENT(term[i], k)
		fi;
		k++
	:: else -> break
	od;
	if :: n > chosenLast -> chosenLast = n :: else fi
}

#ifdef SHOWN_UNCOMMITTED
#define MAY_APPLY(i) (applied[i] < last[i] && (role[i] == LEADER || applied[i] < commit[i]))
#else
#define MAY_APPLY(i) (applied[i] < last[i] && applied[i] < commit[i])
#endif

inline apply(i) {
	e = LOG(i, applied[i]);
	applied[i] = applied[i] + 1;
	printf("replica %d: applies and publishes entry %d (term %d, kind %d)\n", i, applied[i], TERM(e), KIND(e));
#ifdef RECONFIG
	if
	:: IS_CHANGE(e) ->
		config[i] = KIND(e) - JOINT + 1;
		if :: !VOTES(i, config[i]) && role[i] == LEADER -> follow(i) :: else fi
	:: else
	fi;
#endif
	if
	:: role[i] == LEADER && TERM(e) == term[i] ->
#ifdef CONFIG_NOT_CHECKED
		if :: served[i] == 0 -> routeConfig[term[i]] = config[i] :: else fi;
#endif
		served[i] = term[i];
		route[term[i]] = i + 1
	:: else
	fi
}

/* Loses all state but the disk. The restart is part of the same step, because a dead replica
 * is indistinguishable from a slow one. */
inline crash(i) {
	printf("replica %d: crashes and restarts\n", i);
	crashes++;
	follow(i);
#ifdef FROZEN
	frozen = i + 1;
	frozenTerm = publishedTerm[i];
#endif
	if :: get != IDLE && L == i -> endGet() :: else fi;
	k = 1;
	do
	:: k <= TERMS -> if :: route[k] == i + 1 -> route[k] = 0 :: else fi; k++
	:: else -> break
	od;
#ifdef TERM_FORGOTTEN
	diskTerm[i] = 1;
	diskVote[i] = 0;
#endif
	term[i] = diskTerm[i];
	publishedTerm[i] = term[i];
	applied[i] = 1;
#ifdef RECONFIG
	config[i] = 0;
#endif
	k = 1;
	do
	:: k <= WRITES -> if :: proposer[k] == i + 1 -> proposer[k] = 0; proposedAt[k] = 0 :: else fi; k++
	:: else -> break
	od;
	k = 0
}

/* A replica may campaign if it has not voted in its term and has applied all committed
 * configuration changes. */
#ifdef REQUEST_BEFORE_SYNC
#define NOT_VOTED(i) (diskTerm[i] < term[i])
#else
#define NOT_VOTED(i) (diskTerm[i] < term[i] || diskVote[i] == 0)
#endif
#define MAY_CAMPAIGN(i) (role[i] == FOLLOWER && term[i] > 1 && VOTES(i, CONFIG(i)) && NOT_VOTED(i))

inline campaign(i) {
	n = 0;
#ifdef RECONFIG
	k = applied[i];
	do
	:: k < commit[i] && k < last[i] -> n = n + IS_CHANGE(LOG(i, k)); k++
	:: else -> break
	od;
#endif
	if
	:: n == 0 ->
		role[i] = CANDIDATE;
		printf("replica %d: requests votes in term %d\n", i, term[i]);
#ifndef REQUEST_BEFORE_SYNC
		vote(i, i)
#endif
	:: else
	fi
}

proctype Replica(byte i) {
end:	do
	/* Elections. A replica may raise its term at any time, which covers both timeouts and
	 * messages from a higher term. */
	:: d_step { term[i] < TERMS && GUIDE(config[i] == 2 && i >= 2) -> raiseTerm(i) }
	:: d_step { MAY_CAMPAIGN(i) -> campaign(i) }
#ifdef TERM_AFTER_MESSAGE
	:: d_step { publishedTerm[i] < term[i] -> publishedTerm[i] = term[i]; printf("replica %d: publishes term %d\n", i, term[i]) }
#endif
	:: d_step { MAY_VOTE(i, 0) -> vote(i, 0) }
	:: d_step { MAY_VOTE(i, 1) -> vote(i, 1) }
	:: d_step { MAY_VOTE(i, 2) -> vote(i, 2) }
#if N > 3
	:: d_step { MAY_VOTE(i, 3) -> vote(i, 3) }
#endif
#if N > 4
	:: d_step { MAY_VOTE(i, 4) -> vote(i, 4) }
#endif
	:: d_step { role[i] == CANDIDATE && last[i] < LEN && QUORUM(VOTESFOR(term[i], i), CONFIG(i)) -> lead(i) }

	/* Log replication. */
	:: d_step { role[i] == LEADER && GUIDE(term[i] > 1) && writes < WRITES && sentLast[term[i]] < LEN ->
		writes++;
		append(i, writes);
		proposer[writes] = i + 1;
		proposedAt[writes] = sentLast[term[i]];
		printf("replica %d: proposes write %d at index %d\n", i, writes, sentLast[term[i]]) }
	:: d_step { sentLast[term[i]] > 0 -> store(i) }
	:: d_step { role[i] == LEADER && commit[i] < sentLast[term[i]] ->
		nextCommit(i);
		if :: n > 0 -> choose(i) :: else fi }
	:: d_step { role[i] == FOLLOWER && sentCommit[term[i]] > commit[i] -> learnCommit(i) }
	:: d_step { MAY_APPLY(i) -> apply(i) }
#ifdef RECONFIG
	/* The leader enters the joint configuration, and leaves it once that is applied. */
	:: d_step { role[i] == LEADER && served[i] != 0 && config[i] < 2 && sentLast[term[i]] < LEN ->
		n = 0;
		k = applied[i];
		do
		:: k < sentLast[term[i]] -> n = n + IS_CHANGE(SENT(term[i], k)); k++
		:: else -> break
		od;
		if :: n == 0 -> append(i, JOINT + config[i]); printf("replica %d: proposes configuration %d\n", i, config[i] + 1) :: else fi }
#endif
	/* A crash may or may not roll back the commit index. */
	:: d_step { crashes < CRASHES -> crash(i) }
	:: d_step { crashes < CRASHES -> crash(i); minCommit(i); commit[i] = n }
	od
}

/* A write is acknowledged when its entry is applied, but not if the entry was replaced. */
#ifdef ACKNOWLEDGED_EARLY
#define MAY_ACKNOWLEDGE(i, at) (commit[i] >= at && last[i] >= at)
#else
#define MAY_ACKNOWLEDGE(i, at) (applied[i] >= at)
#endif

inline acknowledge(w) {
	e = LOG(proposer[w] - 1, proposedAt[w] - 1);
#ifdef OLD_TERM_ACKNOWLEDGED
	e = w;
#endif
	if
	:: KIND(e) == w ->
		assert(proposedAt[w] <= chosenLast && KIND(chosen[proposedAt[w] - 1]) == w);	/* acknowledged, so committed */
		printf("writer: write %d at index %d is acknowledged\n", w, proposedAt[w]);
		if :: proposedAt[w] > floor -> floor = proposedAt[w] :: else fi
	:: else
	fi;
	proposer[w] = 0;
	proposedAt[w] = 0
}

proctype Writers() {
end:	do
	:: d_step { proposer[1] != 0 && MAY_ACKNOWLEDGE(proposer[1] - 1, proposedAt[1]) -> acknowledge(1) }
#if WRITES > 1
	:: d_step { proposer[2] != 0 && MAY_ACKNOWLEDGE(proposer[2] - 1, proposedAt[2]) -> acknowledge(2) }
#endif
#if WRITES > 2
	:: d_step { proposer[3] != 0 && MAY_ACKNOWLEDGE(proposer[3] - 1, proposedAt[3]) -> acknowledge(3) }
#endif
	od
}

inline read(upTo) {
	k = upTo;
	do
	:: k > 1 && !IS_WRITE(LOG(L, k - 1)) -> k--
	:: else -> break
	od;
	getIndex = k;
	printf("get: reads replica %d, at index %d\n", L, k);
	getKind = (k > 1 -> KIND(LOG(L, k - 1)) : 0)
}

/* Prunes a get whose result can neither violate an assertion nor raise the floor variable. */
inline drop() {
	if
	:: getIndex >= getFloor && getIndex <= floor && (getIndex == 1 || KIND(chosen[getIndex - 1]) == getKind) -> endGet()
	:: else
	fi
}

inline start(t) {
	getTerm = t;
	getFloor = floor;
	printf("get: begins at leader %d, term %d; minimum index %d\n", L, t, floor);
#ifdef CONFIRMATION_REUSED
	getSeen = BIT(N) - 1;
#endif
#ifdef CONFIG_NOT_CHECKED
	getConfig = routeConfig[t];
#elif defined(RECONFIG)
	getConfig = config[L];	/* a get with an older configuration is rejected */
#endif
}

/* A NIC samples the READs of a batch in any order, unless a fence separates them. */
#ifdef UNFENCED
bool recordFirst;
#else
#define recordFirst false
#endif
#define OBJECT_TURN (recordFirst -> HAVE_FIRST : STARTED)
#define RECORD_TURN (recordFirst -> STARTED : HAVE_FIRST)

#if defined(RECONFIG) && !defined(CONFIG_NOT_CHECKED)
#define SAME_CONFIG(i) (config[i] == getConfig)
#else
#define SAME_CONFIG(i) true
#endif
#ifdef NOT_CONFIRMED
#define GOOD_RECORD(i) true
#elif defined(SERVED_NOT_CHECKED)
#define GOOD_RECORD(i) (publishedTerm[i] <= getTerm)
#else
#define GOOD_RECORD(i) (publishedTerm[i] <= getTerm && served[i] == getTerm && SAME_CONFIG(i))
#endif

/* Whether voter v publishes a term of at most t. */
#ifdef FROZEN
#define CONFIRMS(v, t) (publishedTerm[v] <= t || (frozen == v + 1 && frozenTerm <= t))
#else
#define CONFIRMS(v, t) (publishedTerm[v] <= t)
#endif
#define ONE_SIDED (get <= HAVE_BOTH)
#define MAY_ASK(v) (v != L && !(getSeen & BIT(v)) && (ONE_SIDED && CONFIRMS(v, getTerm) || get == ASKED && term[v] == getTerm))

#ifdef NOT_CONFIRMED
#define CONFIRMED true
#elif defined(ONE_SHORT)
#define CONFIRMED (2 * (SIZE(getSeen | BIT(L)) + 1) > N)
#else
#define CONFIRMED QUORUM(getSeen | BIT(L), getConfig)
#endif

inline accept() {
	if
	:: get == HAVE_BOTH && CONFIRMED -> returnValue()
	:: else
	fi
}

inline ask(v) {
	printf("get: replica %d publishes term %d\n", v, publishedTerm[v]);
	getSeen = getSeen | BIT(v);
	if
	:: get == ASKED && QUORUM(getSeen | BIT(L), CONFIG(L)) && leaderOf[getTerm] != 0 -> get = QUORUM_CONFIRMED; getSeen = 0
	:: get == ASKED && leaderOf[getTerm] == 0 -> endGet()
	:: ONE_SIDED && CONFIRMED -> getSeen = BIT(N) - 1	/* merge states that differ only in the quorum */
	:: else
	fi;
	accept()
}

#ifdef ENGINE_AHEAD
#define ENGINE(i) (applied[i] + (applied[i] < commit[i] && applied[i] < last[i]))
#else
#define ENGINE(i) applied[i]
#endif
#ifdef LEADER_NOT_ASKED_AGAIN
#define STILL_SERVED true
#else
#define STILL_SERVED (served[L] == getTerm)
#endif

/* A get begins at its first READ, since an earlier start would only permit older values. It
 * requires a route, that is, an earlier observation that the term is served. */
#define OBJECT read(applied[L]); get = OBJECT_TURN + 1; drop()
#define BEGIN(t) \
	:: d_step { get == IDLE && GUIDE(floor > 1) && route[t] != 0 -> start(t); get = STARTED; if :: OBJECT_TURN == STARTED -> OBJECT :: else fi } \
	:: d_step { get == IDLE && GUIDE(floor > 1) && route[t] != 0 && served[route[t] - 1] == t -> start(t); getIndex = commit[L]; get = ASKED }
#define BEGIN_ASKING(t, v) \
	:: d_step { get == IDLE && GUIDE(floor > 1) && route[t] != 0 && route[t] != v + 1 && CONFIRMS(v, t) -> start(t); get = STARTED; ask(v) }
#define ASK(v) :: d_step { get != IDLE && MAY_ASK(v) -> ask(v) }
#if TERMS > 2
#define BEGIN_ALL(v) BEGIN_ASKING(1, v) BEGIN_ASKING(2, v) BEGIN_ASKING(3, v)
#else
#define BEGIN_ALL(v) BEGIN_ASKING(1, v) BEGIN_ASKING(2, v)
#endif

proctype Reader() {
end:	do
	BEGIN(1)
	BEGIN(2)
#if TERMS > 2
	BEGIN(3)
#endif
	BEGIN_ALL(0) ASK(0)
	BEGIN_ALL(1) ASK(1)
	BEGIN_ALL(2) ASK(2)
#if N > 3
	BEGIN_ALL(3) ASK(3)
#endif
#if N > 4
	BEGIN_ALL(4) ASK(4)
#endif
#ifdef UNFENCED
	:: d_step { get == IDLE -> recordFirst = !recordFirst }
#endif
	/* The steps of a one-sided get. */
	:: d_step { get == OBJECT_TURN -> OBJECT; accept() }
	:: d_step { get == RECORD_TURN && GOOD_RECORD(L) -> printf("get: the record of %d is valid\n", L); get = RECORD_TURN + 1; accept() }
	/* Over gRPC: the value is returned only if the leader still serves the term. */
	:: d_step { get == QUORUM_CONFIRMED && applied[L] >= getIndex -> read(ENGINE(L)); get = ENGINE_READ; drop() }
	:: d_step { get == ENGINE_READ && STILL_SERVED -> returnValue() }
	:: d_step { get != IDLE -> endGet() }	/* rejected or abandoned */
	od
}

init {
	d_step {
		k = 0;
		do
		:: k < N -> LOG(k, 0) = ENTRY(1, EMPTY); ACKED(1, k) = 1; k++
		:: else -> break
		od;
		chosen[0] = ENTRY(1, EMPTY);
		SENT(1, 0) = ENTRY(1, EMPTY);
		sentLast[1] = 1;
		sentCommit[1] = 1;
		role[0] = LEADER;
		leaderOf[1] = 1;
		served[0] = 1;
		route[1] = 1;
		k = 0
	}
	atomic {
		n = 0;
		do
		:: n < N -> run Replica(n); n++
		:: else -> break
		od;
		run Writers();
		run Reader()
	}
}
