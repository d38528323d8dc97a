package main

import (
	"bytes"
	"context"
	"crypto/rand"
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

// A cacheStory shows what kvd does for a training job, and prints a line for each action.
type cacheStory struct {
	out      io.Writer
	counters bool

	s3     *s3test.Server
	victim *devcluster.Node // the node to kill

	data   *dataset
	reader *client.Client // reads one revision of the dataset
	writer *client.Client // writes back to saved
	saved  *s3test.Memory // the bucket of the checkpoints
}

func (s *cacheStory) tell(ctx context.Context) error {
	say(s.out, "\nThe same nodes are a cache in front of an S3 bucket that holds\n"+
		"%s files (%s) from %s.\n"+
		"The bucket is SIMULATED: each request waits %v and then moves %s/s.",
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
	say(s.out, "\nEvery byte matched the original. The nodes were read over %s.", transports)
	return nil
}

func (s *cacheStory) readEpochs(ctx context.Context) error {
	say(s.out, "\n4. Read every file, %d at a time. Only the first epoch needs the bucket", filesAtOnce)
	if err := s.epoch(ctx, "directly from the bucket", fromBucket(s.s3.URL+"/"+datasetName)); err != nil {
		return err
	}
	if err := s.epoch(ctx, "through kvd, first epoch", fromKVD(s.reader)); err != nil {
		return err
	}
	return s.epoch(ctx, "through kvd, second epoch", fromKVD(s.reader))
}

func (s *cacheStory) saveCheckpoint(ctx context.Context) error {
	say(s.out, "\n5. Save a checkpoint of %s. The job need not wait for the bucket", humanize.IBytes(checkpointBytes))
	c, err := s.save(ctx, "step-100.pt")
	if err != nil {
		return err
	}
	return s.flush(ctx, "upload it to the bucket", c)
}

// surviveFailures kills a node while the cluster has the only copies of a checkpoint.
func (s *cacheStory) surviveFailures(ctx context.Context) error {
	say(s.out, "\n6. The bucket goes down. Save another checkpoint, then kill -9 a node")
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

	say(s.out, "\n7. The bucket is back. Only the dead node's third of the cache is fetched again")
	s.s3.SetFaults(likeS3)
	if err := s.flush(ctx, "upload the second checkpoint", c); err != nil {
		return err
	}
	if err := s.epoch(ctx, "through kvd, third epoch", fromKVD(s.reader)); err != nil {
		return err
	}
	return s.epoch(ctx, "through kvd, fourth epoch", fromKVD(s.reader))
}

func (s *cacheStory) print(step string, start time.Time, outcome string) {
	say(s.out, "   %-32s %6.2f s   %s", step, time.Since(start).Seconds(), outcome)
}

func (s *cacheStory) epoch(ctx context.Context, step string, read fileReader) error {
	requests := s.s3.Counts().Requests()
	start := time.Now()
	if err := s.data.epoch(ctx, read); err != nil {
		return fmt.Errorf("%s: %w", step, err)
	}
	s.print(step, start, humanize.Comma(s.s3.Counts().Requests()-requests)+" requests to the bucket")
	if s.counters {
		stats := s.reader.Stats()
		say(s.out, "      so far, chunks by source: %v; bytes by transport: %v", stats.Chunks, stats.Bytes)
	}
	return nil
}

type checkpoint struct {
	key     string
	content []byte
}

// save writes a checkpoint of random bytes.
func (s *cacheStory) save(ctx context.Context, key string) (checkpoint, error) {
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
func (s *cacheStory) flush(ctx context.Context, step string, c checkpoint) error {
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

func describeTransports(transports map[string]string) string {
	var names []string
	for _, transport := range transports {
		names = append(names, transportNames[transport])
	}
	slices.Sort(names)
	return strings.Join(slices.Compact(names), " and ")
}
