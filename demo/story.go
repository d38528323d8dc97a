package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

const checkpointBytes = 64 << 20

// A story runs the steps of the demo and prints a line for each.
type story struct {
	out      io.Writer
	counters bool

	kvctl  kvctl
	s3     *s3test.Server
	victim *devcluster.Node // the node to kill

	data   *dataset
	reader *client.Client // reads one revision of the dataset
	writer *client.Client // writes back to saved
	saved  *s3test.Memory // the bucket of the checkpoints
}

func (s *story) tell(ctx context.Context) error {
	fmt.Fprintln(s.out, "\nThree kvd nodes run on this host.")
	// kvctl bench also fails if this host's RDMA setup has a problem, which does not keep the cache from working.
	storeErr := s.useStore(ctx)
	return errors.Join(storeErr, s.useCache(ctx))
}

func (s *story) useStore(ctx context.Context) error {
	fmt.Fprintln(s.out, "\n1. Put a value through Raft, and get it from a node's memory")
	if err := s.kvctl.show(ctx, s.out, "put", "greeting", "hello"); err != nil {
		return err
	}
	if err := s.kvctl.show(ctx, s.out, "get", "-v", "greeting"); err != nil {
		return err
	}
	fmt.Fprintln(s.out, "\n2. Measure puts and gets, and the CPU time that each transport costs the nodes")
	return s.kvctl.show(ctx, s.out, "bench", "--duration", "200ms")
}

func (s *story) useCache(ctx context.Context) error {
	fmt.Fprintf(s.out, "\nThe same nodes are a cache in front of an S3 bucket that holds\n"+
		"%s files (%s) from %s.\n"+
		"The bucket is SIMULATED: each request waits %v and then moves %s/s.\n",
		humanize.Comma(int64(len(s.data.items))), humanize.IBytes(s.data.bytes), s.data.tree,
		likeS3.Latency, humanize.Bytes(uint64(likeS3.BytesPerSecond)))
	if err := s.readEpochs(ctx); err != nil {
		return err
	}
	transports := describeTransports(s.reader.Stats().Transports)
	if err := s.saveCheckpoint(ctx); err != nil {
		return err
	}
	if err := s.surviveFailures(ctx); err != nil {
		return err
	}
	fmt.Fprintf(s.out, "\nEvery byte matched the original. The nodes were read over %s.\n", transports)
	return nil
}

func (s *story) readEpochs(ctx context.Context) error {
	fmt.Fprintf(s.out, "\n3. Read every file in random order, %d at a time\n", batchFiles)
	if err := s.epoch(ctx, "directly from the bucket", fromBucket(s.s3.URL+"/"+datasetName)); err != nil {
		return err
	}
	if err := s.epoch(ctx, "through kvd, first epoch", fromKVD(s.reader)); err != nil {
		return err
	}
	return s.epoch(ctx, "through kvd, second epoch", fromKVD(s.reader))
}

func (s *story) saveCheckpoint(ctx context.Context) error {
	fmt.Fprintf(s.out, "\n4. Save a checkpoint of %s\n", humanize.IBytes(checkpointBytes))
	c, err := s.save(ctx, "step-100.pt")
	if err != nil {
		return err
	}
	return s.flush(ctx, "wait until the bucket has it", c)
}

// surviveFailures kills a node while the cluster has the only copies of a checkpoint.
func (s *story) surviveFailures(ctx context.Context) error {
	fmt.Fprintln(s.out, "\n5. The bucket goes down. Save another checkpoint, then kill -9 a node")
	s.s3.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	c, err := s.save(ctx, "step-200.pt")
	if err != nil {
		return err
	}
	if err := s.victim.Kill(); err != nil {
		return err
	}
	start := time.Now()
	item, err := s.writer.Get(ctx, []byte(c.key))
	if err != nil {
		return fmt.Errorf("read %s after killing a node: %w", c.key, err)
	}
	if !bytes.Equal(item.Value, c.content) {
		return fmt.Errorf("read %s after killing a node: the contents differ", c.key)
	}
	s.print("read it from the other two nodes", start, "nothing lost")

	fmt.Fprintln(s.out, "\n6. The bucket is back. The node stays dead, and with it a third of the cache")
	s.s3.SetFaults(likeS3)
	if err := s.flush(ctx, "wait until the bucket has it too", c); err != nil {
		return err
	}
	return s.epoch(ctx, "read every file again", fromKVD(s.reader))
}

func (s *story) print(step string, start time.Time, outcome string) {
	fmt.Fprintf(s.out, "   %-33s %6.2f s   %s\n", step, time.Since(start).Seconds(), outcome)
}

func (s *story) epoch(ctx context.Context, step string, read batchReader) error {
	requests := s.s3.Counts().Requests()
	start := time.Now()
	if err := s.data.epoch(ctx, read); err != nil {
		return fmt.Errorf("%s: %w", step, err)
	}
	s.print(step, start, humanize.Comma(s.s3.Counts().Requests()-requests)+" requests to the bucket")
	if s.counters {
		stats := s.reader.Stats()
		fmt.Fprintf(s.out, "      so far, chunks by source: %v; bytes by transport: %v\n", stats.Chunks, stats.Bytes)
	}
	return nil
}

type checkpoint struct {
	key     string
	content []byte
}

// save writes a checkpoint of random bytes.
func (s *story) save(ctx context.Context, key string) (checkpoint, error) {
	c := checkpoint{key: key, content: make([]byte, checkpointBytes)}
	_, _ = rand.Read(c.content) // never fails
	start := time.Now()
	if _, err := s.writer.Put(ctx, []byte(key), c.content); err != nil {
		return checkpoint{}, fmt.Errorf("save %s: %w", key, err)
	}
	s.print("write it to kvd", start, "safe on two of the three nodes")
	return c, nil
}

// flush waits for the upload of a checkpoint, and then looks for it in the bucket without kvd.
func (s *story) flush(ctx context.Context, step string, c checkpoint) error {
	start := time.Now()
	if err := s.writer.Flush(ctx, nil, nil); err != nil {
		return fmt.Errorf("flush %s: %w", c.key, err)
	}
	object, ok := s.saved.Get(c.key)
	if !ok || !bytes.Equal(object.Bytes(), c.content) {
		return fmt.Errorf("flush %s: the bucket does not have the checkpoint's contents", c.key)
	}
	s.print(step, start, fmt.Sprintf("s3://%s/%s", checkpointsName, c.key))
	return nil
}

var transportNames = map[string]string{"shm": "shared memory", "verbs": "RDMA", "tcp": "TCP", "grpc": "gRPC"}

func describeTransports(transports map[string]string) string {
	var names []string
	for _, transport := range transports {
		names = append(names, transportNames[transport])
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), " and ")
}
