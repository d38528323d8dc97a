package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

// The client processes of the scale benchmark advance in lockstep. Each waits for a byte on standard
// input, runs its next step and prints the results as JSON.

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

type readerProcess struct {
	cmd *exec.Cmd
	in  io.Writer
	out *json.Decoder
}

type readerGroup []readerProcess

// start starts n processes and waits until they are running.
func (g *readerGroup) start(ctx context.Context, n int, cfg scaleReader) error {
	arg, err := json.Marshal(cfg)
	if err != nil {
		return err
	}
	for range n {
		// Real nodes do not compete with a thousand processes for their CPUs.
		cmd := exec.CommandContext(ctx, "nice", "-n", "19", fmt.Sprintf("/proc/%d/exe", os.Getpid()), "scale-reader", string(arg))
		cmd.Stderr = os.Stderr
		in, err := cmd.StdinPipe()
		if err != nil {
			return err
		}
		out, err := cmd.StdoutPipe()
		if err != nil {
			return err
		}
		if err := cmd.Start(); err != nil {
			return err
		}
		*g = append(*g, readerProcess{cmd, in, json.NewDecoder(out)})
	}
	return g.step(&stepResult{})
}

// step starts the next step in all processes and merges the results that each prints into totals.
func (g *readerGroup) step(totals ...*stepResult) error {
	for _, p := range *g {
		if _, err := p.in.Write([]byte{'\n'}); err != nil {
			return fmt.Errorf("signal client process: %w", err)
		}
	}
	for _, total := range totals {
		for _, p := range *g {
			var r stepResult
			if err := p.out.Decode(&r); err != nil {
				return fmt.Errorf("read result of client process: %w", err)
			}
			total.Millis, total.Errors = append(total.Millis, r.Millis...), append(total.Errors, r.Errors...)
		}
	}
	return nil
}

// connect connects the clients in waves. If the machine runs out of time or memory, it drops the
// remaining ones so that the others can still be measured.
func (g *readerGroup) connect(size int, dialed, connected *stepResult) error {
	start, done := time.Now(), 0
	for wave := range slices.Chunk(*g, size) {
		if time.Since(start) > connectAllTimeout || lowOnMemory() {
			break
		}
		if err := wave.step(dialed, connected); err != nil {
			return err
		}
		done += len(wave)
	}
	rest := (*g)[done:]
	rest.kill()
	*g = (*g)[:done]
	return nil
}

func lowOnMemory() bool {
	const reserveKiB = 3 << 20
	info, _ := os.ReadFile("/proc/meminfo")
	_, field, _ := bytes.Cut(info, []byte("MemAvailable:"))
	var kib int
	_, err := fmt.Sscan(string(field), &kib)
	return err == nil && kib < reserveKiB
}

func (g *readerGroup) pids() (pids []int) {
	for _, p := range *g {
		pids = append(pids, p.cmd.Process.Pid)
	}
	return pids
}

func (g *readerGroup) kill() {
	for _, p := range *g {
		_ = p.cmd.Process.Kill()
	}
	for _, p := range *g {
		_ = p.cmd.Wait()
	}
}

func newScaleReader() *cobra.Command {
	return &cobra.Command{
		Use: "scale-reader CONFIG", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var cfg scaleReader
			if err := json.Unmarshal([]byte(args[0]), &cfg); err != nil {
				return err
			}
			cfg.run(cmd.Context())
			return nil
		},
	}
}

func (cfg scaleReader) run(ctx context.Context) {
	report := func(r stepResult) { _ = json.NewEncoder(os.Stdout).Encode(r) }
	awaitStep := func() {
		if _, err := os.Stdin.Read(make([]byte, 1)); err != nil {
			os.Exit(1) // the benchmark has exited
		}
	}
	awaitStep()
	report(stepResult{})

	awaitStep()
	start := time.Now()
	c, err := client.Dial(ctx, client.Config{
		Endpoints: cfg.Endpoints, Namespace: scaleNamespace, Transport: cfg.Transport, CacheEntries: 4 * scaleSamples,
	})
	report(stepResult{}.add(start, err))
	if err == nil {
		err = cfg.awaitNodes(ctx, c)
	}
	report(stepResult{}.add(start, err))

	awaitStep()
	var reads stepResult
	if c != nil {
		reads = cfg.read(ctx, c)
	}
	report(reads)
	awaitStep() // keeps the sessions open for the last measurement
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
	buf, began := make([]byte, scaleSampleBytes), time.Now()
	for at := rand.N(cfg.Interval); max(at, time.Since(began)) < cfg.Duration; at += cfg.Interval {
		time.Sleep(at - time.Since(began))
		key, start := scaleKey(rand.N(scaleSamples)), time.Now()
		v, err := c.GetInto(ctx, key, buf)
		if err == nil && (len(v.Data) != scaleSampleBytes || !bytes.HasPrefix(v.Data, key) ||
			!bytes.HasPrefix(v.Data, v.Data[len(key):])) { // a sample repeats its key
			err = fmt.Errorf("get %s: incorrect value", key)
		}
		r = r.add(start, err)
	}
	return r
}
