package failover

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/nodehealth"
)

var (
	errInvalid  = errors.New("invalid")
	errBusy     = errors.New("busy")
	errDeclined = errors.New("declined")
	errDenied   = errors.New("denied")
	errFailed   = errors.New("failed")
	errFull     = errors.New("full")
	errOutage   = errors.New("outage")
	errChanged  = errors.New("changed")

	classes = map[error]Class{
		errInvalid:  Final,
		errBusy:     Busy,
		errDeclined: Declined,
		errDenied:   OriginRefused,
		errFailed:   NodeFailed,
		errFull:     Full,
		errOutage:   OriginUnavailable,
		errChanged:  Changed,
	}
)

// A node gives its answers in order, and then repeats the last.
type node struct {
	name    string
	answers []error
	health  nodehealth.State
}

func (n *node) Health() nodehealth.State { return n.health }

func (n *node) answer() error {
	err := n.answers[0]
	if len(n.answers) > 1 {
		n.answers = n.answers[1:]
	}
	return err
}

type request struct {
	State[*node]
	unservable bool // no node is a candidate
}

// maxWaits is the number of backoffs after which a call times out.
const maxWaits = 4

// A cluster has the nodes A, B and so on, from the highest score to the lowest.
type cluster struct {
	nodes  []*node
	events []string // the name of each node that was asked, and "wait" for each backoff
	waits  int
}

func newCluster(answers [][]error) *cluster {
	c := new(cluster)
	for i := range answers {
		c.nodes = append(c.nodes, &node{name: string(rune('A' + i)), answers: answers[i]})
	}
	return c
}

func (c *cluster) trace() string { return strings.Join(c.events, " ") }

func (c *cluster) call() Call[*node, *request] {
	return Call[*node, *request]{
		Nodes: func(context.Context) []*node { return c.nodes },
		Score: func(r *request, n *node) float64 {
			if r.unservable {
				return 0
			}
			return float64(len(c.nodes) - slices.Index(c.nodes, n))
		},
		Send: func(_ context.Context, requests []*request) {
			for _, r := range requests {
				c.events = append(c.events, r.Node.name)
				r.Err = r.Node.answer()
			}
		},
		Classify: func(err error) Class { return classes[err] },
		Wait: func(ctx context.Context, _ int, _ error) error {
			c.events = append(c.events, "wait")
			c.waits++
			if c.waits == maxWaits {
				return context.DeadlineExceeded
			}
			return ctx.Err()
		},
	}
}

func TestRun(t *testing.T) {
	type health = map[string]nodehealth.State
	for name, test := range map[string]struct {
		answers     [][]error // by node
		health      health
		failFast    bool
		wantTimeout bool
		wantTrace   string
		wantErr     error
	}{
		"the best node succeeds": {
			answers:   [][]error{{nil}, {nil}},
			wantTrace: "A",
		},
		"a final error is not retried": {
			answers:   [][]error{{errInvalid}, {nil}},
			wantTrace: "A",
			wantErr:   errInvalid,
		},
		"a busy node is asked again": {
			answers:   [][]error{{errBusy, errBusy, nil}, {nil}},
			wantTrace: "A wait A wait A",
		},
		"declining nodes cause one backoff per pass": {
			answers:   [][]error{{errDeclined, nil}, {errDeclined}, {errDeclined}, {errDeclined}},
			wantTrace: "A B C D wait A",
		},
		"failed nodes do not count toward maxOwners": {
			answers:   [][]error{{errFailed}, {errFailed}, {errFailed}, {nil}},
			wantTrace: "A wait B wait C wait D",
		},
		"full nodes do not count toward maxOwners": {
			answers:   [][]error{{errFull}, {errFull}, {errFull}, {nil}},
			wantTrace: "A B C D",
		},
		"a failed node is not awaited if the others are full": {
			answers:   [][]error{{errFailed}, {errFull}},
			wantTrace: "A wait B",
			wantErr:   errFull,
		},
		"health ranks before score": {
			answers:   [][]error{{errFailed}, {errFailed}, {errFailed, nil}},
			health:    health{"A": nodehealth.Failed, "B": nodehealth.Slow},
			wantTrace: "C wait B wait A wait C",
		},
		"one node is denied": {
			answers:   [][]error{{errDenied}, {nil}},
			wantTrace: "A B",
		},
		"maxOwners nodes are denied": {
			answers:   [][]error{{errDenied}, {errDenied}, {errDenied}, {nil}},
			wantTrace: "A B C",
			wantErr:   errDenied,
		},
		"an outage outranks a denial": {
			answers:   [][]error{{errDenied}, {errOutage, nil}, {errDenied}},
			wantTrace: "A B C wait A B",
		},
		"a failed node outranks a denial": {
			answers:   [][]error{{errFailed, nil}, {errDenied}},
			wantTrace: "A wait B wait A",
		},
		"an outage ends in a denial": {
			answers:   [][]error{{errOutage, errDenied}, {errDenied}},
			wantTrace: "A B wait A B",
			wantErr:   errDenied,
		},
		"FailFast does not wait for the origin": {
			answers:   [][]error{{errDenied}, {errOutage}},
			failFast:  true,
			wantTrace: "A B",
			wantErr:   errOutage,
		},
		"FailFast still waits for a node": {
			answers:   [][]error{{errFailed, nil}},
			failFast:  true,
			wantTrace: "A wait A",
		},
		"a changed object outranks an outage": {
			answers:   [][]error{{errDenied}, {errChanged}, {errOutage}},
			wantTrace: "A B C",
			wantErr:   errChanged,
		},
		"an unhealthy node is not asked to confirm a denial": {
			answers:   [][]error{{errDenied}, {nil}},
			health:    health{"B": nodehealth.Failed},
			wantTrace: "A",
			wantErr:   errDenied,
		},
		"a timeout reports an earlier outage": {
			answers:     [][]error{{errOutage, errFailed}},
			wantTimeout: true,
			wantTrace:   "A wait A wait A wait A wait",
			wantErr:     errOutage,
		},
		"there are no nodes": {
			wantTimeout: true,
			wantTrace:   "wait wait wait wait",
			wantErr:     context.DeadlineExceeded,
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(test.answers)
			for _, n := range c.nodes {
				n.health = test.health[n.name]
			}
			call := c.call()
			call.FailFast = test.failFast
			r := new(request)
			err := call.Run(t.Context(), []*request{r})
			require.Equal(t, test.wantTrace, c.trace())
			require.ErrorIs(t, r.Err, test.wantErr)
			require.Equal(t, test.wantTimeout, err != nil)
			require.Equal(t, test.wantTimeout, errors.Is(r.Err, context.DeadlineExceeded))
		})
	}
}

func TestCancellationEndsPass(t *testing.T) {
	c := newCluster([][]error{{errOutage}, {nil}})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	r := new(request)
	require.ErrorIs(t, c.call().Run(ctx, []*request{r}), context.Canceled)
	require.Equal(t, "A wait", c.trace())
	require.Equal(t, context.Canceled, r.Err, "only a timeout reports the outage")
}

func TestRequestsHaveSeparateOutcomes(t *testing.T) {
	c := newCluster([][]error{{errDenied, errInvalid}, {nil}})
	unservable := &request{unservable: true}
	servedByB := new(request)
	invalid := new(request)
	err := c.call().Run(t.Context(), []*request{unservable, servedByB, invalid})
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.Equal(t, "A A wait B wait wait wait", c.trace())
	require.ErrorIs(t, unservable.Err, context.DeadlineExceeded)
	require.NoError(t, servedByB.Err)
	require.ErrorIs(t, invalid.Err, errInvalid)
}

func TestSuccessDoesNotAllocate(t *testing.T) {
	call := newCluster([][]error{{nil}}).call()
	call.Send = func(context.Context, []*request) {}
	r := new(request)
	requests := make([]*request, 1)
	require.Zero(t, testing.AllocsPerRun(100, func() {
		requests[0] = r
		require.NoError(t, call.Run(t.Context(), requests))
	}))
}
