package readthrough

import (
	"context"
	"sync/atomic"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// Sharing the origin's answers
//
// A live client, which reads no revision, needs the origin to say which version a key has and which
// keys there are. A thousand ranks ask the same questions, so each question goes to one node, its
// owner, which shares the origin's answer.
//
//  1. The client says how old an answer may be. Age counts from when the request to the origin was
//     sent, because the origin may have answered at any time since. Ages are durations, so no
//     clocks are compared, and a delay on the way to the node only makes the limit stricter.
//  2. The node returns the answer that it remembers if that is young enough.
//  3. Otherwise the caller waits for the request in flight, or sends one, and repeats step 2. All
//     callers that arrive during a request that is too old for them thus share the next one.
//  4. The response has the answer's age, so that the client knows how long it may reuse it.
//
// Suppose that the answer to a lookup is delayed. Meanwhile a user replaces the object and starts a
// job. The job accepts nothing from before it opened, so it passes over that answer, although the
// answer arrives after its question.
//
// An origin with snapshots, such as a repository with commits, is asked in that way only for its
// current snapshot. Answers about a snapshot never become too old.
//
// The node has no rule of its own about freshness, and nothing invalidates its answers. What one
// client asks therefore cannot make another's results older than that one allows.

// maxAnswerItems limits the keys that a node's answers describe. Each takes about 300 bytes.
const maxAnswerItems = 100_000

// A moment is a time on this node. Its number orders the events within one tick of the clock.
type moment struct {
	time   time.Time
	number uint64
}

// A freshness selects the answers that a caller accepts.
type freshness struct {
	arrived moment
	maxAge  time.Duration // at the time of arrival
}

// anyAge accepts all answers.
var anyAge = freshness{}

func (f freshness) accepts(a answer) bool {
	return a.sent.number > f.arrived.number || f.ageOf(a) < f.maxAge
}

// ageOf returns the age that an answer had when the caller arrived.
func (f freshness) ageOf(a answer) time.Duration { return max(f.arrived.time.Sub(a.sent.time), 0) }

// An answer is what the origin said. It is immutable, and has the field that suits its question.
type answer struct {
	sent moment

	snapshot    string
	description layout.Description
	listing     *kvdv1.BrowseResponse
}

// An askFunc sends a question to the origin.
type askFunc func(context.Context) (answer, error)

// An answerCache shares the answers of all origins. It is safe for concurrent use.
type answerCache struct {
	events  atomic.Uint64
	flights flights
	latest  *gencache.Cache[layout.CacheKey, answer]
}

func newAnswerCache() *answerCache {
	cost := func(a answer) int { return 1 + len(a.listing.GetItems()) }
	return &answerCache{latest: gencache.New[layout.CacheKey](maxAnswerItems, cost)}
}

func (c *answerCache) now() moment { return moment{time.Now(), c.events.Add(1)} }

// get returns an answer to a question that want accepts, and calls ask if it cannot share one.
func (c *answerCache) get(ctx context.Context, question layout.CacheKey, want freshness, ask askFunc) (answer, error) {
	for {
		if a, ok := c.recall(question, want); ok {
			return a, nil
		}
		f, started := c.flights.join(ctx, question)
		if started {
			return c.send(ctx, f, question, want, ask)
		}
		_, err := c.flights.wait(ctx, question, f)
		f.leave()
		if err != nil {
			return answer{}, err
		}
	}
}

func (c *answerCache) recall(question layout.CacheKey, want freshness) (answer, bool) {
	a, ok := c.latest.Get(question)
	return a, ok && want.accepts(a)
}

// send performs the flight f.
func (c *answerCache) send(
	ctx context.Context, f *flight, question layout.CacheKey, want freshness, ask askFunc,
) (answer, error) {
	defer f.leave()
	defer c.flights.end(question, f)
	if a, ok := c.recall(question, want); ok { // another flight has just ended
		return a, nil
	}
	sent := c.now()
	a, err := ask(ctx)
	if err != nil {
		f.publish(ctx, blocks{}, err)
		return answer{}, err
	}
	a.sent = sent
	c.latest.PutUnless(question, a, func(old answer) bool { return old.sent.number > sent.number })
	return a, nil
}

// An originView puts the questions of one caller to a namespace's origin.
type originView struct {
	answers *answerCache
	scope   layout.CacheScope
	want    freshness
	current answer // names the origin's snapshot, if it has any
}

// view returns a view of the origin that is as fresh as want demands.
func (st *store) view(ctx context.Context, want freshness) (v originView, err error) {
	v = originView{answers: st.answers, scope: st.scope, want: want}
	if !st.origin.HasSnapshots(ctx) {
		return v, nil
	}
	v.current, err = v.get(ctx, "snapshot", func(ctx context.Context) (answer, error) {
		snapshot, err := st.origin.currentSnapshot(ctx)
		return answer{snapshot: snapshot}, err
	})
	return v, err
}

func (v originView) keyOf(question string) layout.CacheKey {
	return layout.MakeCacheKey(v.scope.QuestionID(question, v.current.snapshot), 0)
}

// get is like answerCache.get. question must determine what ask sends.
func (v originView) get(ctx context.Context, question string, ask askFunc) (answer, error) {
	if v.current.snapshot == "" {
		return v.answers.get(ctx, v.keyOf(question), v.want, ask)
	}
	ctx = origin.WithSnapshot(ctx)
	origin.SetSnapshot(ctx, v.current.snapshot)
	a, err := v.answers.get(ctx, v.keyOf(question), anyAge, ask)
	a.sent = v.current.sent
	return a, err
}

// last returns the latest answer to a question, whatever its age, or the zero answer.
func (v originView) last(question string) answer {
	a, _ := v.answers.recall(v.keyOf(question), anyAge)
	return a
}
