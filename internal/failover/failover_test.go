package failover

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/nodehealth"
)

// The errors of a scripted node, by the letter that stands for them. A dot is a success.
var (
	errs = map[byte]error{
		'i': errors.New("invalid"),
		'b': errors.New("busy"),
		'r': errors.New("busy replica"),
		'd': errors.New("denied"),
		'f': errors.New("failed"),
		'u': errors.New("unavailable"),
		'c': errors.New("changed"),
	}
	classes = map[error]Class{
		errs['i']: Final,
		errs['b']: Busy,
		errs['r']: Declined,
		errs['d']: OriginRefused,
		errs['f']: NodeFailed,
		errs['u']: OriginUnavailable,
		errs['c']: Changed,
	}
)

// A node gives the answers in its script, and then repeats the last.
type node struct {
	name   byte
	script string
	health nodehealth.State
}

func (n *node) Health() nodehealth.State { return n.health }

type request struct{ State[*node] }

func TestRun(t *testing.T) {
	type states = [4]nodehealth.State
	failed := nodehealth.Failed
	for name, c := range map[string]struct {
		scripts  []string // of the nodes A, B and so on, in order of score
		health   states
		failFast bool
		trace    string // the nodes that were asked, and a dash for each wait
		want     error
	}{
		"owner":      {scripts: []string{".", "."}, trace: "A"},
		"final":      {scripts: []string{"i", "."}, trace: "A", want: errs['i']},
		"busy":       {scripts: []string{"bb.", "."}, trace: "A-A-A"},
		"declined":   {scripts: []string{"r.", "r", "r", "r"}, trace: "ABCD-A"},
		"node fails": {scripts: []string{"f", "f", "f", "."}, trace: "A-B-C-D"},
		"health before score": {
			scripts: []string{"f", "f", "f."},
			health:  states{failed, nodehealth.Slow},
			trace:   "C-B-A-C",
		},
		"one node is denied":    {scripts: []string{"d", "."}, trace: "AB"},
		"all are denied":        {scripts: []string{"d", "d", "d", "."}, trace: "ABC", want: errs['d']},
		"outage":                {scripts: []string{"d", "u.", "d"}, trace: "ABC-AB"},
		"outage ends in denial": {scripts: []string{"ud", "d"}, trace: "AB-AB", want: errs['d']},
		"fail fast":             {scripts: []string{"d", "u"}, failFast: true, trace: "AB", want: errs['u']},
		"changed":               {scripts: []string{"d", "c", "u"}, trace: "ABC", want: errs['c']},
		"no second opinion":     {scripts: []string{"d", "."}, health: states{1: failed}, trace: "A", want: errs['d']},
		"endless outage":        {scripts: []string{"uf"}, trace: "A-A-A-A-", want: errs['u']},
		"no nodes":              {trace: "----", want: context.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			var nodes []*node
			for i, script := range c.scripts {
				nodes = append(nodes, &node{name: byte('A' + i), script: script, health: c.health[i]})
			}
			var trace []byte
			waits := 0
			call := Call[*node, *request]{
				Nodes: func(context.Context) []*node { return nodes },
				Score: func(_ *request, n *node) float64 { return float64('Z' - n.name) },
				Send: func(_ context.Context, requests []*request) {
					n := requests[0].Node
					trace = append(trace, n.name)
					requests[0].Err = errs[n.script[0]]
					n.script = n.script[min(1, len(n.script)-1):]
				},
				Classify: func(err error) Class { return classes[err] },
				Wait: func(context.Context, int, error) error {
					trace = append(trace, '-')
					waits++
					if waits == 4 {
						return context.DeadlineExceeded
					}
					return nil
				},
				FailFast: c.failFast,
			}
			r := new(request)
			err := call.Run(t.Context(), []*request{r})
			require.Equal(t, c.trace, string(trace))
			require.ErrorIs(t, r.Err, c.want)
			require.Equal(t, waits == 4, err != nil)
			require.Equal(t, waits == 4, errors.Is(r.Err, context.DeadlineExceeded))
		})
	}
}
