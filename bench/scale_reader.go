package main

import (
	"bytes"
	"context"
	"encoding/gob"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
)

// scaleStep is a request to the client processes of the scale benchmark, which advance in lockstep.
type scaleStep int

const (
	stepStart scaleStep = iota
	stepConnect
	stepRead
)

// connectAllTimeout is how long the clients may take to connect to every node.
const connectAllTimeout = 5 * time.Minute

type scaleReader struct {
	Endpoints          []string
	Transport          string
	Interval, Duration time.Duration
}

// stepResult holds the latencies of the operations that succeeded and the errors of the others.
type stepResult struct {
	Millis []float64
	Errors []string
}

func (r stepResult) add(start time.Time, err error) stepResult {
	if err != nil {
		r.Errors = append(r.Errors, err.Error())
	} else {
		r.Millis = append(r.Millis, 1000*time.Since(start).Seconds())
	}
	return r
}

// start starts n processes and waits until they are running.
func (cfg scaleReader) start(ctx context.Context, g *clientGroup, n int) error {
	// Run the clients at low priority, because in production they would not compete with the nodes
	// for CPU.
	if err := g.spawn(ctx, n, "scale-reader", cfg, "nice", "-n", "19"); err != nil {
		return err
	}
	return stepStart.run(*g)
}

// run performs the step in all processes and merges their results into totals.
func (s scaleStep) run(g clientGroup, totals ...*stepResult) error {
	responses, err := callClients[[]stepResult](g, func(int) any { return s })
	for _, results := range responses {
		for i, r := range results {
			totals[i].Millis, totals[i].Errors = append(totals[i].Millis, r.Millis...), append(totals[i].Errors, r.Errors...)
		}
	}
	return err
}

// connectInWaves connects the clients. If connecting takes too long or memory runs low, it drops
// the remaining clients so that the connected ones can still be measured.
func connectInWaves(g *clientGroup, size int, dialed, connected *stepResult) error {
	start, done := time.Now(), 0
	for wave := range slices.Chunk(*g, size) {
		if time.Since(start) > connectAllTimeout || lowOnMemory() {
			break
		}
		if err := stepConnect.run(wave, dialed, connected); err != nil {
			return err
		}
		done += len(wave)
	}
	rest := (*g)[done:]
	rest.stop()
	*g = (*g)[:done]
	return nil
}

func lowOnMemory() bool {
	const reserveKiB = 3 << 20
	kib, err := procField("/proc/meminfo", "MemAvailable")
	return err == nil && kib < reserveKiB
}

func runScaleReader(ctx context.Context, in *gob.Decoder, out *gob.Encoder) error {
	var cfg scaleReader
	if err := in.Decode(&cfg); err != nil {
		return err
	}
	var c *client.Client
	return serveRequests(in, out, func(step scaleStep) (_ []stepResult, err error) {
		switch {
		case step == stepConnect:
			start := time.Now()
			c, err = client.Dial(ctx, client.Config{
				Endpoints: cfg.Endpoints, Namespace: scaleNamespace, Transport: cfg.Transport, MaxLocations: 4 * scaleSamples,
			})
			dialed := stepResult{}.add(start, err)
			if err == nil {
				err = cfg.awaitNodes(ctx, c)
			}
			return []stepResult{dialed, stepResult{}.add(start, err)}, nil
		case step == stepRead && c != nil:
			return []stepResult{cfg.read(ctx, c)}, nil
		}
		return nil, nil
	})
}

// awaitNodes waits until c has a one-sided connection to every node.
func (cfg scaleReader) awaitNodes(ctx context.Context, c *client.Client) error {
	ctx, cancel := context.WithTimeout(ctx, connectAllTimeout)
	defer cancel()
	for start := time.Now(); ; {
		peers := c.Stats().Peers
		i := slices.IndexFunc(peers, func(p client.PeerStats) bool { return !p.Connected || p.Transport != cfg.Transport })
		if i < 0 {
			return nil
		}
		if err := sleepFor(ctx, 10*time.Millisecond+time.Since(start)/8); err != nil {
			return fmt.Errorf("connect to node %d: %s: %w", peers[i].NodeID, peers[i].Reason, err)
		}
	}
}

// read reads and verifies random samples.
func (cfg scaleReader) read(ctx context.Context, c *client.Client) (r stepResult) {
	buf := make([]byte, scaleSampleBytes)
	began := time.Now()
	for at := rand.N(cfg.Interval); max(at, time.Since(began)) < cfg.Duration; at += cfg.Interval {
		time.Sleep(at - time.Since(began))
		key := scaleKey(rand.N(scaleSamples))
		start := time.Now()
		v, err := c.GetInto(ctx, key, buf)
		if err == nil && (len(v.Data) != scaleSampleBytes || !bytes.HasPrefix(v.Data, key) ||
			!bytes.HasPrefix(v.Data, v.Data[len(key):])) { // a value is its key, repeated
			err = fmt.Errorf("get %s: incorrect value", key)
		}
		r = r.add(start, err)
	}
	return r
}
