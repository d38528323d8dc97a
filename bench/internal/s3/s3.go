// Package s3 compares kvd's S3 endpoint with MinIO.
package s3

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
)

const (
	smallConnections = 4
	loadConnections  = 16
	// bufferSize is how much a connection reads at once.
	bufferSize = 256 << 10
)

type benchmark struct {
	objects, rounds int
	size            int64
	duration        time.Duration
}

// Command returns the command "bench s3".
func Command() *cobra.Command {
	b := &benchmark{}
	cmd := &cobra.Command{Use: "s3", Short: "How does the S3 endpoint compare with MinIO?"}
	harness.CountVar(cmd.Flags(), &b.objects, "objects", 1000, "number of 110 KiB objects")
	harness.SizeVar(cmd.Flags(), &b.size, "size", 256*harness.MiB, "size of the large object")
	harness.CountVar(cmd.Flags(), &b.rounds, "rounds", 3, "number of measurements per system")
	cmd.Flags().DurationVar(&b.duration, "duration", time.Second, "minimum duration of each measurement")
	return harness.Command(cmd, harness.Scenario{Name: "get", Summary: "signed GETs of objects in memory", Run: b.get})
}

func (b *benchmark) get(ctx context.Context, r *harness.Run) error {
	kvd, err := startGateway(ctx, r)
	if err != nil {
		return err
	}
	minio, err := startMinIO(ctx, r)
	if err != nil {
		return err
	}
	servers := []*server{kvd, minio}
	compare := func(task string, connections int, objects ...dataset.File) error {
		for _, s := range servers {
			if err := s.load(ctx, objects); err != nil {
				return err
			}
		}
		syscall.Sync()
		harness.Settle(ctx, slices.Concat(kvd.pids, minio.pids))
		rates, err := harness.Alternate(b.rounds, servers, func(s *server) (float64, error) {
			return b.readRandomly(ctx, s, objects, connections)
		})
		if err != nil {
			return err
		}
		for _, s := range servers {
			r.Add(task, s.name, "MiB/s", rates[s]...)
		}
		return nil
	}
	small := make([]dataset.File, b.objects)
	for i := range small {
		small[i] = dataset.File{Key: dataset.Key(i), Size: dataset.MeanSampleSize}
	}
	task := fmt.Sprintf("GET of 110 KiB, %d connections", smallConnections)
	if err := compare(task, smallConnections, small...); err != nil {
		return err
	}
	return compare("GET of a large object", 1, dataset.File{Key: "large", Size: b.size})
}

// readRandomly returns the rate of one round in MiB/s.
func (b *benchmark) readRandomly(
	ctx context.Context, s *server, objects []dataset.File, connections int,
) (float64, error) {
	var read atomic.Int64
	readers, ctx := errgroup.WithContext(ctx)
	start := time.Now()
	for i := range connections {
		readers.Go(func() error {
			rng := rand.New(rand.NewPCG(harness.Seed, uint64(i)))
			buf := make([]byte, bufferSize)
			for {
				object := objects[rng.IntN(len(objects))]
				if err := s.get(ctx, object, buf); err != nil {
					return err
				}
				read.Add(object.Size)
				if time.Since(start) >= b.duration {
					return nil
				}
			}
		})
	}
	err := readers.Wait()
	return float64(read.Load()) / harness.MiB / time.Since(start).Seconds(), err
}
