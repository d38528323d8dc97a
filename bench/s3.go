package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/ports"
)

const (
	s3SmallBytes    = 110 << 10
	s3Connections   = 4
	s3Transfers     = 64
	s3TransferBytes = 1 << 30
)

// s3Bench compares kvd-s3 with MinIO.
type s3Bench struct {
	nodeFlags
	objects, rounds       int
	large                 byteSize
	duration, memoryPhase time.Duration

	*benchRun
	data randomData
}

func newS3() *cobra.Command {
	o := &s3Bench{large: 512 * mib}
	cmd := &cobra.Command{
		Use:   "s3",
		Short: "Compare signed GETs from kvd-s3 with MinIO, and measure its memory",
		Long: `Writes the same objects to MinIO and, through kvd-s3, to a replicated namespace on three local
nodes. Both then serve them from memory. kvd-s3 is taken from the directory of --kvd-bin.`,
		Example: "  go run ./bench s3 --kvd-bin bin/kvd",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch {
			case o.binary == "":
				return errors.New("--kvd-bin is required; run make build and pass bin/kvd")
			case o.objects < 1 || o.rounds < 1 || o.large < mib:
				return errors.New("--objects and --rounds must be positive, and --large at least 1MiB")
			}
			return o.run(cmd, map[string]string{
				"objects": fmt.Sprint(o.objects), "large": o.large.String(),
				"rounds": fmt.Sprintf("%d of %v", o.rounds, o.duration), "memory-time": o.memoryPhase.String(),
			}, o.measure)
		},
	}
	fs := cmd.Flags()
	fs.IntVar(&o.objects, "objects", 1000, "number of 110 KiB objects")
	fs.Var(&o.large, "large", "size of the large object")
	fs.IntVar(&o.rounds, "rounds", 5, "number of measurements per workload")
	fs.DurationVar(&o.duration, "time", 1500*time.Millisecond, "minimum duration of each measurement")
	fs.DurationVar(&o.memoryPhase, "memory-time", 8*time.Second,
		"time after which the 64 concurrent transfers are canceled")
	o.define(cmd)
	return cmd
}

// An s3Server is a bucket and the processes that serve it.
type s3Server struct {
	name        string
	url         string
	credentials aws.Credentials
	pids        []int
	http        *http.Client
	signer      *v4.Signer
}

func newS3Server(name, url, accessKey, secretKey string, pids ...int) *s3Server {
	return &s3Server{
		name:        name,
		url:         url,
		credentials: aws.Credentials{AccessKeyID: accessKey, SecretAccessKey: secretKey},
		pids:        pids,
		http:        &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: s3Transfers}},
		signer:      v4.NewSigner(),
	}
}

// do sends a signed request. The caller must close the response's body.
func (s *s3Server) do(ctx context.Context, method, path string, body io.Reader, size int64) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, body)
	if err != nil {
		return nil, err
	}
	req.ContentLength = size
	const payload = "UNSIGNED-PAYLOAD"
	req.Header.Set("X-Amz-Content-Sha256", payload)
	if err := s.signer.SignHTTP(ctx, s.credentials, req, payload, "s3", "us-east-1", time.Now()); err != nil {
		return nil, err
	}
	resp, err := s.http.Do(req)
	if err == nil && resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(resp.Body)
		return nil, errors.Join(fmt.Errorf("%s: %s %s: %s: %s", s.name, method, path, resp.Status, text), resp.Body.Close())
	}
	return resp, err
}

// An s3Object's contents are a pattern, repeated up to its size.
type s3Object struct {
	path    string
	pattern []byte
	size    int64
}

func (s *s3Server) put(ctx context.Context, o s3Object) error {
	var pieces []io.Reader
	for left := o.size; left > 0; left -= int64(len(o.pattern)) {
		pieces = append(pieces, bytes.NewReader(o.pattern[:min(left, int64(len(o.pattern)))]))
	}
	var body io.Reader
	if o.size > 0 {
		body = io.MultiReader(pieces...)
	}
	resp, err := s.do(ctx, http.MethodPut, o.path, body, o.size)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// get reads an object through buf, which is at least as long as its pattern, and verifies it.
func (s *s3Server) get(ctx context.Context, o s3Object, buf []byte) error {
	resp, err := s.do(ctx, http.MethodGet, o.path, nil, 0)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	for left := o.size; left > 0; left -= int64(len(o.pattern)) {
		n := min(left, int64(len(o.pattern)))
		if _, err := io.ReadFull(resp.Body, buf[:n]); err != nil {
			return fmt.Errorf("%s: read %s: %w", s.name, o.path, err)
		}
		if resp.ContentLength != o.size || !bytes.Equal(buf[:n], o.pattern[:n]) {
			return fmt.Errorf("%s: %s has the wrong contents", s.name, o.path)
		}
	}
	return nil
}

func (o *s3Bench) measure(ctx context.Context, r *benchRun) error {
	o.benchRun = r
	o.data = makeValue(8*mib, o.seed)
	r.report.Columns = []string{"workload", "system", "MiB/s", "server CPU s/GiB"}
	cluster, err := o.start(ctx, r.dir, kvdNodes, kvdShards, fmt.Sprintf("--memory=%d", 2*o.large+1<<30))
	if err != nil {
		return err
	}
	defer func() { _ = cluster.Kill() }()
	if err := touchShards(ctx, cluster, kvdShards); err != nil {
		return err
	}
	addresses, err := ports.TakeAddrs("127.0.0.1", 2)
	if err != nil {
		return err
	}

	gatewayBinary, err := filepath.Abs(filepath.Join(filepath.Dir(o.binary), "kvd-s3"))
	if err != nil {
		return err
	}
	gateway, err := startProcess(r.dir, "kvd-s3", gatewayBinary,
		"--listen", addresses[0], "--endpoints", strings.Join(cluster.Endpoints(), ","))
	if err != nil {
		return err
	}
	defer gateway.stop()
	// Without a token, these are the credentials whose signatures kvd-s3 verifies.
	kvd := newS3Server("kvd-s3", "http://"+addresses[0]+"/default", "kvd", "kvd-no-secret", gateway.pid())
	for _, n := range cluster.Nodes() {
		kvd.pids = append(kvd.pids, n.PID())
	}

	minioBinary, err := installServer(ctx, "conda-bin.sh", "minio", "minio-server")
	if err != nil {
		return err
	}
	r.report.Notes = append(r.report.Notes, versionOf(minioBinary, "--version")+", one drive",
		"kvd-s3 reads the nodes over shared memory; its CPU time includes theirs")
	minioProcess, err := startProcess(r.dir, "minio", "env", "MINIO_BROWSER=off", "MINIO_UPDATE=off",
		minioBinary, "server", "--quiet", "--address", addresses[1], filepath.Join(r.dir, "minio"))
	if err != nil {
		return err
	}
	defer minioProcess.stop()
	minio := newS3Server("MinIO", "http://"+addresses[1]+"/bench", "minioadmin", "minioadmin", minioProcess.pid())
	err = waitReady(ctx, "the S3 servers", []*process{gateway, minioProcess}, func(ctx context.Context) error {
		if err := kvd.put(ctx, s3Object{path: "/ready"}); err != nil {
			return err
		}
		return minio.put(ctx, s3Object{}) // creates the bucket
	})
	if err != nil {
		return err
	}

	rng := rand.New(rand.NewPCG(o.seed, 0))
	small := make([]s3Object, o.objects)
	for i := range small {
		small[i] = s3Object{fmt.Sprintf("/small/%06d", i), o.data.slice(rng, s3SmallBytes), s3SmallBytes}
	}
	large := s3Object{"/large", o.data.slice(rng, 256<<10), int64(o.large)}
	if err := o.compare(
		ctx, fmt.Sprintf("GET of 110 KiB, %d connections", s3Connections), kvd, minio, small, s3Connections,
	); err != nil {
		return err
	}
	if err := o.compare(ctx, "GET of "+o.large.String(), kvd, minio, []s3Object{large}, 1); err != nil {
		return err
	}
	return o.measureMemory(ctx, kvd, gateway, cluster.Endpoints(), large)
}

// compare stores the objects in both servers and reads them in alternating rounds.
func (o *s3Bench) compare(
	ctx context.Context, name string, kvd, minio *s3Server, objects []s3Object, connections int,
) error {
	o.logf("%s", name)
	servers := []*s3Server{kvd, minio}
	for _, s := range servers {
		load, ctx := errgroup.WithContext(ctx)
		load.SetLimit(16)
		for _, object := range objects {
			load.Go(func() error {
				return errors.Join(s.put(ctx, object), s.get(ctx, object, make([]byte, len(object.pattern))))
			})
		}
		if err := load.Wait(); err != nil {
			return err
		}
	}
	var rates, costs [2][]float64
	for _, i := range schedule(len(servers), o.rounds) {
		before, _ := cpuTime(servers[i].pids)
		read, elapsed, err := o.readRandomly(ctx, servers[i], objects, connections)
		if err != nil {
			return err
		}
		after, _ := cpuTime(servers[i].pids)
		rates[i] = append(rates[i], float64(read)/mib/elapsed.Seconds())
		costs[i] = append(costs[i], (after-before).Seconds()/(float64(read)/(1<<30)))
	}
	for i, s := range servers {
		o.report.row(name, s.name, median(rates[i]), median(costs[i]))
	}
	o.add(medianRatio(name, divide(rates[0], rates[1]), "MinIO"))
	return nil
}

// readRandomly returns the number of bytes that it read and the time that took.
func (o *s3Bench) readRandomly(
	ctx context.Context, s *s3Server, objects []s3Object, connections int,
) (int64, time.Duration, error) {
	var read atomic.Int64
	readers, ctx := errgroup.WithContext(ctx)
	start := time.Now()
	for i := range connections {
		readers.Go(func() error {
			rng := rand.New(rand.NewPCG(o.seed, uint64(i)))
			buf := make([]byte, len(objects[0].pattern))
			for time.Since(start) < o.duration {
				object := objects[rng.IntN(len(objects))]
				if err := s.get(ctx, object, buf); err != nil {
					return err
				}
				read.Add(object.size)
			}
			return nil
		})
	}
	err := readers.Wait()
	return read.Load(), time.Since(start), err
}

// measureMemory samples the gateway's memory during concurrent downloads and then uploads. They are
// canceled early, because the uploads would need 192 GiB of disk to finish.
func (o *s3Bench) measureMemory(
	ctx context.Context, kvd *s3Server, gateway *process, endpoints []string, large s3Object,
) error {
	huge := s3Object{"/huge", large.pattern, s3TransferBytes}
	if err := repeatValue(ctx, endpoints, large, huge); err != nil {
		return err
	}
	for _, method := range []string{http.MethodGet, http.MethodPut} {
		name := fmt.Sprintf("memory with %d concurrent %ss of 1 GiB", s3Transfers, method)
		o.logf("%s", name)
		timed, cancel := context.WithTimeout(ctx, o.memoryPhase)
		var transfers errgroup.Group
		for i := range s3Transfers {
			transfers.Go(func() (err error) {
				if method == http.MethodGet {
					err = kvd.get(timed, huge, make([]byte, len(huge.pattern)))
				} else {
					err = kvd.put(timed, s3Object{fmt.Sprint("/upload/", i), huge.pattern, huge.size})
				}
				if timed.Err() != nil {
					return nil
				}
				return err
			})
		}
		peak, err := peakPrivateMemory(timed, gateway.pid())
		cancel()
		if err := errors.Join(err, transfers.Wait()); err != nil {
			return err
		}
		o.add(cost(name, peak, "MiB"))
	}
	o.report.Notes = append(o.report.Notes,
		"memory is anonymous RSS, which excludes the nodes' shared memory that kvd-s3 maps")
	return ctx.Err()
}

// repeatValue creates dst from the chunks of src, so that it takes no more of the nodes' memory.
func repeatValue(ctx context.Context, endpoints []string, src, dst s3Object) error {
	c, err := client.Dial(ctx, client.Config{Endpoints: endpoints})
	if err != nil {
		return err
	}
	defer c.Close()
	r, err := c.Open(ctx, []byte(src.path[1:]))
	if err != nil {
		return err
	}
	defer r.Close()
	w, err := c.Create(ctx, []byte(dst.path[1:]))
	if err != nil {
		return err
	}
	whole := src.size - src.size%int64(len(src.pattern))
	for left := dst.size; left > 0; left -= whole {
		_ = w.CopyRange(r, 0, min(left, whole)) // Close returns any error
	}
	return w.Close()
}

// peakPrivateMemory returns the largest anonymous RSS of a process, in MiB, until ctx is done.
func peakPrivateMemory(ctx context.Context, pid int) (float64, error) {
	var peak uint64
	for ctx.Err() == nil {
		kib, err := procField(fmt.Sprintf("/proc/%d/status", pid), "RssAnon")
		if err != nil {
			return 0, err
		}
		peak = max(peak, kib)
		time.Sleep(probeInterval)
	}
	return float64(peak) / 1024, nil
}
