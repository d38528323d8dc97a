package main

import (
	"cmp"
	"os"
	"path/filepath"
	"slices"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/nemesis"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// maxCacheRate limits the operations per second of the cache workload, because each of them records
// a whole listing.
const maxCacheRate = 400

// origin returns the origin of the cache workload, or "" for the other workloads.
func (r *run) origin() worker.Origin {
	if r.f.workload != "cache" {
		return ""
	}
	return worker.Origin(filepath.Join(r.data, "origin"))
}

// originURL returns the URL of what the cache and checkpoint workloads cache.
func (r *run) originURL() string {
	if r.origin() == "" || slices.ContainsFunc(r.kinds, nemesis.NeedsS3) {
		return "s3://origin"
	}
	return "file://" + r.origin().MountPoint(1)
}

// sharesMount reports whether all nodes see the origin through the first one's mount. A directory has one URL, so
// only S3 servers can give each node its own.
func (r *run) sharesMount() bool {
	return r.losesNodes() || !slices.ContainsFunc(r.kinds, nemesis.NeedsS3)
}

// mountOrigin makes the origin visible to each node, and to the spare.
func (r *run) mountOrigin() error {
	if r.origin() == "" {
		return nil
	}
	r.origins = map[uint64]*s3test.Server{}
	for _, n := range r.env.Nodes {
		mount := n.ID
		if r.sharesMount() {
			mount = 1
		}
		dir, err := r.origin().Mount(mount)
		if err != nil {
			return err
		}
		url := "file://" + dir
		if slices.ContainsFunc(r.kinds, nemesis.NeedsS3) {
			l, err := n.ListenLocal()
			if err != nil {
				return err
			}
			r.origins[n.ID] = s3test.Serve(l,
				map[string]s3test.Bucket{"origin": mountedBucket{s3test.Dir(r.origin().Files()), dir}})
			url = r.origins[n.ID].BucketURL("origin")
		}
		n.AddFlags("--store", url)
	}
	return nil
}

// mountedBucket serves the origin's files while a node's mount is present.
type mountedBucket struct {
	s3test.Dir
	mountPoint string
}

// Exists implements s3test.Removable.
func (b mountedBucket) Exists() bool {
	_, err := os.Stat(filepath.Join(b.mountPoint, history.OriginPrefix))
	return err == nil
}

// opsPerSecond returns the rate of all processes together, or 0 for no limit.
func (r *run) opsPerSecond() float64 {
	switch {
	case r.origin() != "":
		return min(cmp.Or(r.f.rate, maxCacheRate), maxCacheRate)
	case r.f.workload == "checkpoint":
		return min(cmp.Or(r.f.rate, maxCheckpointRate), maxCheckpointRate)
	}
	return r.f.rate
}
