/*
 * The lease on a cluster's state, for one writable namespace. An old cluster has two leaders,
 * one after the other, and a node that acknowledges and uploads writes. A successor watches the
 * state and takes it over. Time can pass between any two steps, so everybody can be paused, and
 * every request delayed, for any time. README.md maps the model to the implementation.
 *
 * RECORDS bounds the log, and PERMIT is the length of a permit. checks.go lists the definitions
 * that select deliberately broken variants.
 */

#ifndef RECORDS
#define RECORDS 3
#endif

/* In ticks. Timers count down to zero. */
#define LEASE 2
#ifndef PERMIT
#define PERMIT 1
#endif
#define COUNT_DOWN(t) t = (t > 0 -> t - 1 : 0)
#define MIN(a, b) (a < b -> a : b)

mtype = { IDLE, READ, CONFIRMED, SENT, CREATED, ASKED, GRANTED, ADMITTED, COMMITTED };

/* The newest record. Any older one may have been deleted. */
byte number = 0;
bool takenOver, dirty, released;

typedef Term {
	mtype step = IDLE;
	byte next;		/* the record that it is appending */
	bool nextDirty, nextReleased;
	byte nextLease;
	byte lease;
	bool listed, requested;
	byte quiet;		/* until all permits have ended */
	bool clean		/* the queue was empty after that, and no permit was requested since */
};
Term term[2];
bit leader = 0;

/* The node. */
mtype request = IDLE, write = IDLE;
bit askedTerm;
byte waited, granted, permit;
bool queued;
bool unsaved;			/* the origin lacks an acknowledged write */

/* The successor. */
mtype successor = IDLE;
byte watched, wait = LEASE;
bool sawDirty, reported;

#define K term[k]

inline check() {
	assert(!unsaved || (takenOver && reported) || (!takenOver && dirty))
}

/* A leader acts on what it has confirmed, even if it has been deposed since. */
#ifdef DEPOSED_APPENDS
#define LEADS (k <= leader)
#else
#define LEADS (k == leader)
#endif

/* Clears what a deposed leader will never use again, which keeps the search small. */
inline forget() {
#ifdef DEPOSED_APPENDS
	skip
#else
	if
	:: leader == 1 && term[0].step != CONFIRMED && !(request == CONFIRMED && askedTerm == 0) ->
		term[0].lease = 0; term[0].nextLease = 0; term[0].quiet = 0;
		term[0].listed = false; term[0].requested = false; term[0].clean = false
	:: else
	fi
#endif
}

inline endAppend() {
	K.step = IDLE; K.next = 0; K.nextDirty = false; K.nextReleased = false; K.nextLease = 0;
	forget()
}

active [2] proctype lead() {
	bit k = _pid;
end:	do
	/* The leader reads the newest record, and then confirms that it still leads. */
	:: atomic { K.step == IDLE && LEADS && !takenOver && number < RECORDS ->
		K.step = READ; K.next = number + 1; K.nextDirty = dirty }
	:: atomic { K.step == READ && LEADS -> K.step = CONFIRMED }
	:: atomic { K.step == CONFIRMED ->
		K.requested = K.requested && !K.clean;
		K.nextDirty = (K.nextDirty && !K.clean) || K.requested;
		K.clean = false;
#ifndef UNLISTED_LATE
		K.listed = K.listed && K.nextDirty;
#endif
		if
		:: skip
#ifdef RELEASED_DIRTY
		:: K.nextReleased = true
#else
		:: K.nextReleased = !K.nextDirty
#endif
		fi;
		K.nextLease = LEASE;
		K.step = SENT;
		forget() }
#ifdef NOT_EXCLUSIVE
	:: atomic { K.step == SENT && K.next >= number ->
#else
	:: atomic { K.step == SENT && K.next > number ->
#endif
		printf("leader %d creates record %d: dirty %d, released %d\n", k, K.next, K.nextDirty, K.nextReleased);
		number = K.next; dirty = K.nextDirty; released = K.nextReleased;
		K.step = CREATED;
		check() }
	:: atomic { K.step == SENT && K.next < number ->
		printf("leader %d creates record %d, which had been deleted\n", k, K.next);
		K.step = CREATED }
#ifdef NOT_LISTED_AGAIN
	:: atomic { K.step == CREATED ->
#else
	:: atomic { K.step == CREATED && K.next == number ->
#endif
#ifdef LEASE_FROM_REPLY
		K.nextLease = LEASE;
#endif
		K.lease = K.nextLease; K.listed = K.nextDirty;
		endAppend() }
	/* A conflict, a newer record or a lost reply. */
	:: atomic { K.step == SENT || K.step == CREATED -> endAppend() }

#ifdef CLEANED_EARLY
	:: atomic { (LEADS || K.step == CONFIRMED) && K.listed && !queued ->
#else
	:: atomic { (LEADS || K.step == CONFIRMED) && K.listed && !queued && K.quiet == 0 ->
#endif
		printf("leader %d finds the queue empty\n", k);
		K.clean = true }

	/* The node gives its permit back. A later request sets quiet again. */
#ifdef GIVEN_BACK_EARLY
	:: atomic { LEADS && K.quiet > 0 ->
#else
	:: atomic { LEADS && K.quiet > 0 && request == IDLE ->
#endif
		printf("leader %d recalls the permit\n", k);
		permit = 0; K.quiet = 0 }

	:: atomic { request == ASKED && k == leader -> request = CONFIRMED; askedTerm = k }
	:: atomic { request == CONFIRMED && k == askedTerm ->
		K.requested = true; K.quiet = PERMIT;
#ifndef REQUEST_OVERLOOKED
		K.clean = false;
#endif
#ifdef PERMIT_OUTLASTS_LEASE
		granted = (K.listed && K.lease > 0 -> PERMIT : 0);
#else
		granted = (K.listed -> MIN(PERMIT, K.lease) : 0);
#endif
		printf("leader %d grants %d ticks\n", k, granted);
		request = GRANTED; askedTerm = 0;
		forget() }

	:: atomic { k == 1 && leader == 0 ->
		printf("leader 1 is elected\n");
#ifndef EARLIER_PERMITS_IGNORED
		K.quiet = PERMIT;
#endif
		leader = 1;
		forget() }
	od
}

active proctype node() {
end:	do
	:: atomic { request == IDLE -> request = ASKED }
	:: atomic { request == GRANTED ->
#ifdef PERMIT_FROM_REPLY
		waited = 0;
#endif
		permit = (granted > waited -> granted - waited : 0);
		request = IDLE; granted = 0; waited = 0 }

	:: atomic { write == IDLE && permit > 0 -> write = ADMITTED }
	:: atomic { write == ADMITTED -> queued = true; write = COMMITTED }
#ifdef ONLY_ADMITTED
	:: atomic { write == COMMITTED ->
#else
	:: atomic { write == COMMITTED && permit > 0 ->
#endif
		printf("the node acknowledges a write\n");
		unsaved = queued; write = IDLE;
		check() }
	:: atomic { queued && permit > 0 ->
		printf("the node uploads\n");
		assert(takenOver == false);
		queued = false; unsaved = false }
	od
}

/* ALONE prunes the search for a variant whose counterexample needs no successor. */
#ifndef ALONE
active proctype takeOver() {
end:	do
	:: atomic { successor == IDLE && !takenOver ->
#ifndef WAIT_NOT_RESTARTED
		wait = (number == watched -> wait : LEASE);
#endif
		watched = number;
		successor = (released || wait == 0 -> SENT : IDLE);
		sawDirty = dirty && successor == SENT }
	:: atomic { successor == SENT && number == watched ->
		printf("the successor creates record %d\n", number + 1);
		number++; takenOver = true; reported = sawDirty;
		watched = 0; wait = 0; sawDirty = false;
		successor = CREATED;
		check() }
	:: atomic { successor == SENT && number > watched -> successor = IDLE; sawDirty = false }
	/* One renewal lets its first record be deleted. */
	:: atomic { successor == CREATED -> number++; successor = IDLE }
	od
}
#endif

active proctype clock() {
end:	do
	:: d_step {
		printf("tick\n");
		COUNT_DOWN(term[0].lease); COUNT_DOWN(term[0].nextLease); COUNT_DOWN(term[0].quiet);
		COUNT_DOWN(term[1].lease); COUNT_DOWN(term[1].nextLease); COUNT_DOWN(term[1].quiet);
		COUNT_DOWN(permit); COUNT_DOWN(wait);
		waited = (request != IDLE && waited < PERMIT -> waited + 1 : waited)
	}
	od
}
