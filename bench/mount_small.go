package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

const (
	untarFiles     = 500
	untarFileBytes = 4 << 10
	renameFiles    = 100
	// renameLatency is long enough that the requests which a rename sends together overlap.
	renameLatency = 300 * time.Millisecond

	// smallFileStore is the bucket to which small files are written.
	smallFileStore = "small"
)

// untar extracts an archive of small files into mounts of a bucket, with and without the cluster.
func (o *mountBench) untar(ctx context.Context, bed *mountTestbed) error {
	archive, err := writeArchive(ctx, bed.dir)
	if err != nil {
		return err
	}
	spec := admin.NamespaceSpec{Name: "untar", Origin: "s3://" + smallFileStore + "/cluster", Writable: true}
	if err := createNamespace(ctx, bed.endpoints, spec); err != nil {
		return err
	}
	shared, err := bed.mountKVD(ctx, "with a cluster", spec.Name)
	if err != nil {
		return err
	}
	alone, err := bed.mountBucket(ctx, "untar")
	if err != nil {
		return err
	}
	uploads, err := client.Dial(ctx, client.Config{Endpoints: bed.endpoints, Namespace: spec.Name})
	if err != nil {
		return err
	}
	defer uploads.Close()
	replicated, err := client.Dial(ctx, client.Config{Endpoints: bed.endpoints})
	if err != nil {
		return err
	}
	defer replicated.Close()

	millis := map[string][]float64{}
	requests := map[string][]float64{}
	// measure records the time per file that write takes, and the requests up to the last upload.
	measure := func(name string, write func() error) error {
		before := bed.bucket.Counts().Requests()
		began := time.Now()
		if err := write(); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		millis[name] = append(millis[name], time.Since(began).Seconds()*1000/untarFiles)
		err := uploads.Flush(ctx, nil, nil)
		requests[name] = append(requests[name], float64(bed.bucket.Counts().Requests()-before)/untarFiles)
		return err
	}
	const durablePut, queuedPut = "a durable put", "a put that is uploaded"
	for round := range o.rounds {
		dir := fmt.Sprint("round", round)
		err := errors.Join(
			measure(durablePut, func() error { return putInTurn(ctx, replicated, dir) }),
			measure(queuedPut, func() error { return putInTurn(ctx, uploads, "put-"+dir) }),
			measure(shared.name, func() error { return extract(ctx, archive, filepath.Join(shared.dir, dir)) }),
			measure(alone.name, func() error { return extract(ctx, archive, filepath.Join(alone.dir, dir)) }),
		)
		if err != nil {
			return err
		}
	}
	for _, baseline := range []string{durablePut, queuedPut} {
		bed.add(
			medianCost(baseline+": time", millis[baseline], "ms"),
			medianCost("untar with a cluster: time per file / "+baseline,
				divide(millis[shared.name], millis[baseline]), "times"),
		)
	}
	for _, name := range []string{shared.name, alone.name} {
		bed.add(
			medianCost("untar "+name+": time per file", millis[name], "ms"),
			medianCost("untar "+name+": requests to the bucket per file", requests[name], "requests"),
		)
	}
	return nil
}

// putInTurn puts as many values as the archive has files, one after the other.
func putInTurn(ctx context.Context, c *client.Client, dir string) error {
	value := make([]byte, untarFileBytes)
	for i := range untarFiles {
		if _, err := c.Put(ctx, fmt.Appendf(nil, "%s/%d", dir, i), value); err != nil {
			return err
		}
	}
	return nil
}

// rename renames a directory of small files in a mount without a cluster. Only the bucket has them,
// which makes their copies take the most requests.
func (o *mountBench) rename(ctx context.Context, bed *mountTestbed) error {
	for i := range renameFiles {
		bed.objects.Put(fmt.Sprint("rename/old/", i), make([]byte, untarFileBytes))
	}
	bed.bucket.SetFaults(s3test.Faults{Latency: renameLatency})
	defer bed.bucket.SetFaults(s3test.Faults{})
	m, err := bed.mountBucket(ctx, "rename")
	if err != nil {
		return err
	}
	before := bed.bucket.RoundTrips()
	if err := os.Rename(filepath.Join(m.dir, "old"), filepath.Join(m.dir, "new")); err != nil {
		return err
	}
	name := fmt.Sprintf("rename a directory of %d files without a cluster", renameFiles)
	bed.add(cost(name, float64(bed.bucket.RoundTrips()-before), "round trips"))
	return nil
}

// writeArchive creates a tar file of small files under parent, and returns its path.
func writeArchive(ctx context.Context, parent string) (string, error) {
	dir, err := os.MkdirTemp(parent, "archive")
	if err != nil {
		return "", err
	}
	for i := range untarFiles {
		if err := os.WriteFile(filepath.Join(dir, fmt.Sprint(i)), make([]byte, untarFileBytes), 0o600); err != nil {
			return "", err
		}
	}
	archive := dir + ".tar"
	return archive, runQuietly(ctx, "tar", "-cf", archive, "-C", dir, ".")
}

// extract extracts an archive into a new directory.
func extract(ctx context.Context, archive, dir string) error {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	return runQuietly(ctx, "tar", "-xf", archive, "-C", dir)
}

// mountBucket mounts a prefix of the bucket for small files, without a cluster.
func (b *mountTestbed) mountBucket(ctx context.Context, prefix string) (mountedSystem, error) {
	url := fmt.Sprintf("s3://%s/%s?anonymous=true&endpoint=%s", smallFileStore, prefix, b.bucket.URL)
	return b.mount(ctx, "without a cluster",
		"env", "-u", "KVD_ENDPOINTS", "KVD_CACHE_DIR="+b.dir, b.kvd, "mount", url, "DIR", "--writable")
}
