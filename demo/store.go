package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"time"

	"github.com/dustin/go-humanize"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

const (
	greetingKey   = "greeting"
	greetingValue = "hello"

	// frozenFor is how long the nodes stay frozen.
	frozenFor = 3 * time.Second
)

// A storeStory shows kvd as a key-value store. Both demos begin with it.
type storeStory struct {
	out   io.Writer
	kvctl kvctl
	nodes []*devcluster.Node
	cfg   client.Config
}

func (s *storeStory) tell(ctx context.Context) error {
	say(s.out, "\n1. Put a value through Raft, and get it from a node's memory")
	if err := s.kvctl.show(ctx, s.out, "put", greetingKey, greetingValue); err != nil {
		return err
	}
	if err := s.kvctl.show(ctx, s.out, "get", "-v", greetingKey); err != nil {
		return err
	}
	say(s.out, "\n2. Freeze all three nodes, to show that a get needs no node's CPU")
	return s.freeze(ctx)
}

// freeze compares one-sided gets with a get over TCP while no node can run.
func (s *storeStory) freeze(ctx context.Context) error {
	transport := s.cfg.Transport
	if transport == kvd.TransportAuto && runtime.GOOS == "linux" {
		transport = "shm"
	}
	if !kvd.IsOneSided(transport) {
		say(s.out, "This step is skipped, because it needs Linux and the transport shm or verbs.")
		return nil
	}
	oneSided, err := s.connect(ctx, transport)
	if err != nil {
		return err
	}
	defer func() { _ = oneSided.Close() }()
	overTCP, err := s.connect(ctx, "tcp")
	if err != nil {
		return err
	}
	defer func() { _ = overTCP.Close() }()
	name := transportNames[transport]
	say(s.out, "One client has read the key over %s, and another over TCP.", name)

	var pids string
	for _, n := range s.nodes {
		pids += fmt.Sprint(" ", n.PID())
	}
	say(s.out, "$ kill -STOP%s", pids)
	err = whileFrozen(ctx, s.nodes, func() error {
		var g errgroup.Group
		g.Go(func() error { return expectTimeout(ctx, overTCP) })
		gets, err := keepGetting(ctx, oneSided)
		if err := errors.Join(err, g.Wait()); err != nil {
			return err
		}
		say(s.out, "   %-20s %s linearizable gets returned %q in %v",
			"over "+name+":", humanize.Comma(gets), greetingValue, frozenFor)
		say(s.out, "   %-20s the first get timed out after %v", "over TCP:", frozenFor)
		return nil
	})
	say(s.out, "$ kill -CONT%s", pids)
	if err != nil {
		return err
	}
	if err := getGreeting(ctx, overTCP, s.cfg.CallTimeout); err != nil {
		return fmt.Errorf("get over TCP after SIGCONT: %w", err)
	}
	say(s.out, "   %-20s a get returns %q again", "over TCP:", greetingValue)
	say(s.out, "\nThe answers from the frozen nodes are correct, because each get also reads the Raft terms of a "+
		"majority, which show that the leader has not been replaced. That leader acknowledges a put only after the "+
		"value is in its memory, so the memory cannot be out of date.")
	return nil
}

// connect returns a client that has read the key over the given transport.
func (s *storeStory) connect(ctx context.Context, transport string) (*client.Client, error) {
	cfg := s.cfg
	cfg.Transport = transport
	c, err := client.Dial(ctx, cfg)
	if err != nil {
		return nil, err
	}
	// Gets take gRPC for as long as the transport is not ready.
	for deadline := time.Now().Add(cfg.CallTimeout); err == nil && time.Now().Before(deadline); {
		err = getGreeting(ctx, c, cfg.CallTimeout)
		if err == nil && c.Stats().Bytes[transport] > 0 {
			return c, nil
		}
	}
	if err == nil {
		err = errors.New("all gets took another transport; run kvctl doctor --local to see why")
	}
	return nil, errors.Join(fmt.Errorf("get over %s: %w", transport, err), c.Close())
}

// keepGetting gets the key for as long as the nodes are frozen, and counts the gets.
func keepGetting(ctx context.Context, c *client.Client) (gets int64, err error) {
	for end := time.Now().Add(frozenFor); time.Now().Before(end); gets++ {
		if err := getGreeting(ctx, c, frozenFor); err != nil {
			return gets, fmt.Errorf("one-sided get %d from frozen nodes: %w", gets+1, err)
		}
	}
	return gets, nil
}

// expectTimeout returns an error unless a get times out.
func expectTimeout(ctx context.Context, c *client.Client) error {
	switch err := getGreeting(ctx, c, frozenFor); {
	case err == nil:
		return errors.New("a get over TCP succeeded, although the nodes were frozen")
	case !errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("get over TCP from frozen nodes: %w", err)
	}
	return nil
}

func getGreeting(ctx context.Context, c *client.Client, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	item, err := c.Get(ctx, []byte(greetingKey), client.WithConsistency(client.Linearizable))
	if err != nil {
		return err
	}
	if string(item.Value) != greetingValue {
		return fmt.Errorf("the value is %q, want %q", item.Value, greetingValue)
	}
	return ctx.Err() // a one-sided get succeeds even after Ctrl-C
}
