// Package failover sends requests that several nodes can serve, each to the best node that works.
//
// Nodes are ranked by health, and then by a score that the caller supplies: the rendezvous hash for
// a cached chunk, whose best node is its owner. Clients and nodes share this package, so they agree
// on which node is asked next, and on which error counts if all fail.
//
// # Passes
//
// An attempt sends a request to one node. A success or a [Final] error ends the request, and a [Busy]
// node is asked again after a backoff. Any other error may be peculiar to the node, so the request
// moves on to the next best. A pass is such a series of attempts, in which each node fails at most
// once. It ends when
//
//   - no candidate is left,
//   - three nodes have returned an error from the origin, or
//   - the pass's error is from the origin or [Full], and only unhealthy nodes are left.
//
// The pass's error is the first one of the highest [Class]. If time may cure it (NodeFailed, or
// OriginUnavailable without FailFast), a new pass starts after a backoff. Otherwise it is the outcome
// of the request.
//
// For example, node A has lost its credentials, and the origin is down for B and C. The outage
// outranks A's refusal, so the request waits instead of failing. Once the origin is back, A refuses
// again and B serves the request.
package failover

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/base/nodehealth"
)

// maxOwners is the number of nodes that are asked before the origin gets the blame. One node may
// have a stale mount or no route to the origin, or may have just joined while the next still has
// the chunk.
const maxOwners = 3

// ErrNoNode is the error of a request that no node is a candidate for.
var ErrNoNode = errors.New("no node is reachable")

// A Class says what an error means for the next attempt. From OriginRefused on, a later class
// outranks an earlier one when the nodes disagree.
type Class int

const (
	// Final is an error that any node would return.
	Final Class = iota
	// Busy is backpressure. The same node is asked again later, because another would fetch the
	// same bytes from the origin.
	Busy
	// Declined is backpressure from a node whose data others have too. It counts as NodeFailed, but
	// the next node is asked without a pause.
	Declined
	// OriginRefused means that the node is denied access to the origin, or lacks its mount.
	OriginRefused
	// NodeFailed means that the node did not answer or cannot serve the request now.
	NodeFailed
	// Full means that the node has no room for what the request would store. It outranks NodeFailed, so
	// that a request which all other nodes refuse does not wait for one that is down.
	Full
	// OriginUnavailable means that the node may reach the origin later.
	OriginUnavailable
	// Changed means that the node has found that the requested version is gone.
	Changed
)

// A Node is a candidate for requests.
type Node interface {
	comparable
	Health() nodehealth.State
}

// Best returns the healthiest node with a positive score, and among those the one with the highest.
// It returns the zero N if there is none.
func Best[N Node](nodes []N, score func(N) float64) (best N) {
	bestHealth := nodehealth.Failed
	bestScore := 0.0
	for _, n := range nodes {
		health := n.Health()
		if health > bestHealth {
			continue
		}
		if s := score(n); s > bestScore || (s > 0 && health < bestHealth) {
			best = n
			bestHealth = health
			bestScore = s
		}
	}
	return best
}

// State is the progress of one request. A request type embeds it. The zero value is a new request.
type State[N Node] struct {
	// Node is the node to ask. After Run, it is the one that was asked last.
	Node N
	// Err is the outcome of the latest attempt. After Run, it is the outcome of the request.
	Err error

	pass   pass[N]
	outage error // the latest error of class OriginUnavailable, in any pass
}

// A pass records the failed attempts since a request last started from the best node.
type pass[N Node] struct {
	asked        []N
	originErrors int   // how many of those nodes returned an error from the origin
	err          error // the first error of the highest class
	class        Class // of err
}

// add records a failed attempt.
func (p *pass[N]) add(node N, err error, class Class) {
	if class == Declined {
		class = NodeFailed
	}
	p.asked = append(p.asked, node)
	if class != NodeFailed && class != Full {
		p.originErrors++
	}
	if class > p.class {
		p.class = class
		p.err = err
	}
}

// shouldAsk reports whether the pass continues with next, the best remaining candidate if any.
func (p *pass[N]) shouldAsk(next N) bool {
	if isNone(next) || p.originErrors == maxOwners {
		return false
	}
	if p.class == NodeFailed {
		return true
	}
	// Confirming an error from the origin is not worth waiting for an unhealthy node.
	return next.Health() == nodehealth.Healthy
}

// isNone reports whether n is the zero N, which stands for no node.
func isNone[N Node](n N) bool {
	var none N
	return n == none
}

func (s *State[N]) state() *State[N] { return s }

// A Request is a pointer to a type that embeds State.
type Request[N Node] interface{ state() *State[N] }

// A Call describes how to send one kind of request.
type Call[N Node, R Request[N]] struct {
	// Nodes returns the current members. Run does not modify the result.
	Nodes func(ctx context.Context) []N
	// Score ranks a node for a request. It is zero if the node cannot serve it.
	Score func(r R, n N) float64
	// Send makes one attempt at each request on its Node, and sets its Err. It also records the
	// health of those nodes. It must not modify the slice.
	Send func(ctx context.Context, requests []R)
	// Classify returns the class of a non-nil error that Send has set.
	Classify func(err error) Class
	// Wait backs off before the given number of requests is sent again, one of which failed with
	// cause. It returns an error to give up on them, and must do so if ctx is done.
	Wait func(ctx context.Context, pending int, cause error) error
	// FailFast ends a request if the origin is unavailable to its owners, instead of waiting.
	FailFast bool
}

// Run sends the requests until each has its outcome in Err. If a node fails or gets an error from
// the origin, the next best is asked. An outage of the origin is waited out. If Wait gives up, its
// error is returned, and is the outcome of the unfinished requests. Run overwrites the slice.
func (c Call[N, R]) Run(ctx context.Context, requests []R) error {
	for len(requests) > 0 {
		nodes := c.Nodes(ctx)
		c.send(ctx, nodes, requests)

		var cause error // of the backoff; nil if no request needs one
		pending := requests[:0]
		for _, r := range requests {
			next := c.advance(nodes, r)
			if next == finish {
				continue
			}
			pending = append(pending, r)
			// Only Wait gives up, so it must also be called once ctx is done.
			if next == retryLater || ctx.Err() != nil {
				cause = r.state().Err
			}
		}
		clear(requests[len(pending):])
		requests = pending

		if cause == nil {
			continue
		}
		if err := c.Wait(ctx, len(requests), cause); err != nil {
			for _, r := range requests {
				r.state().giveUp(err)
			}
			return err
		}
	}
	return nil
}

// send makes one attempt at the requests that have a candidate.
func (c Call[N, R]) send(ctx context.Context, nodes []N, requests []R) {
	allHaveNodes := true
	for _, r := range requests {
		s := r.state()
		s.Err = nil
		s.Node = c.choose(nodes, r)
		if isNone(s.Node) {
			s.Err = ErrNoNode
			allHaveNodes = false
		}
	}
	if !allHaveNodes {
		requests = slices.DeleteFunc(slices.Clone(requests), func(r R) bool { return isNone(r.state().Node) })
	}
	if len(requests) > 0 {
		c.Send(ctx, requests)
	}
}

// choose returns the best node that has not been asked in this pass.
func (c Call[N, R]) choose(nodes []N, r R) N {
	asked := r.state().pass.asked
	return Best(nodes, func(n N) float64 {
		if slices.Contains(asked, n) {
			return 0
		}
		return c.Score(r, n)
	})
}

// A step is what follows an attempt.
type step int

const (
	finish     step = iota // State.Err is the outcome of the request
	retryNow               // send the request again without a backoff
	retryLater             // send the request again after Call.Wait
)

// advance records the latest attempt at r, and returns what follows it.
func (c Call[N, R]) advance(nodes []N, r R) step {
	s := r.state()
	if s.Err == nil {
		return finish
	}
	class := NodeFailed
	if !isNone(s.Node) {
		class = c.Classify(s.Err)
	}
	switch class {
	case Final:
		return finish
	case Busy:
		return retryLater
	case OriginUnavailable:
		s.outage = s.Err
	}

	s.pass.add(s.Node, s.Err, class)
	next := c.choose(nodes, r)
	if !s.pass.shouldAsk(next) {
		return c.endPass(s)
	}
	if class == NodeFailed {
		return retryLater
	}
	return retryNow
}

// endPass makes the pass's error that of the request, and starts a new pass if time may cure it.
func (c Call[N, R]) endPass(s *State[N]) step {
	s.Err = s.pass.err
	temporary := s.pass.class == NodeFailed || (s.pass.class == OriginUnavailable && !c.FailFast)
	if !temporary {
		return finish
	}
	s.pass = pass[N]{}
	return retryLater
}

// giveUp ends the request. If time ran out during an outage, that is the cause to report.
func (s *State[N]) giveUp(reason error) {
	s.Err = reason
	if s.outage != nil && errors.Is(reason, context.DeadlineExceeded) {
		s.Err = fmt.Errorf("%w (%w)", s.outage, context.DeadlineExceeded)
	}
}
