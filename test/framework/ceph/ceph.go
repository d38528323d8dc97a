// Package ceph runs Ceph's object gateway on loopback, as a real S3 server for tests. Its cluster has
// one monitor and one OSD, which keeps the data in memory.
package ceph

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// The server has one bucket. Anyone may list it, and these credentials may do anything.
const (
	Bucket    = "datasets"
	AccessKey = "test-writer-key"
	SecretKey = "test-writer-secret"
)

const clusterID = "6b766400-0000-4000-8000-000000000000"

const configTemplate = `[global]
fsid = ` + clusterID + `
mon host = MONITOR
public addr = 127.0.0.1
cluster addr = 127.0.0.1
auth cluster required = none
auth service required = none
auth client required = none
ms mon client mode = crc
admin socket =
run dir = DIR
crash dir = DIR
log file = DIR/log
mon cluster log file = DIR/cluster.log
mon data = DIR/mon
mon data avail crit = 0
paxos propose interval = 0.01
paxos min wait = 0.01
osd data = DIR/osd
osd objectstore = memstore
memstore device bytes = 8589934592
osd pool default size = 1
osd pool default pg num = 1
osd pool default pgp num = 1
osd crush chooseleaf type = 0
rgw data = DIR
rgw frontends = beast endpoint=GATEWAY
rgw thread pool size = 32
`

// Server is a running Ceph cluster.
type Server struct {
	Endpoint string // http://HOST:PORT
	dir      string
	daemons  []*exec.Cmd
}

// Start runs Ceph's programs from PATH with their files in dir, and waits until Bucket exists.
func Start(ctx context.Context, dir string) (*Server, error) {
	for _, program := range []string{"radosgw", "ceph-mon", "ceph-osd"} {
		if _, err := exec.LookPath(program); err != nil {
			return nil, fmt.Errorf("start Ceph: %w; install Debian's radosgw, ceph-mon and ceph-osd", err)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	s := &Server{dir: dir}
	if err := s.start(ctx); err != nil {
		s.Stop()
		log, _ := os.ReadFile(filepath.Join(dir, "log"))
		return nil, fmt.Errorf("start Ceph: %w; last log lines:\n%s", err, log[max(0, len(log)-2000):])
	}
	return s, nil
}

func (s *Server) start(ctx context.Context) error {
	port, err := ports.Take("127.0.0.1", 2)
	if err != nil {
		return err
	}
	monitor := fmt.Sprint("v2:127.0.0.1:", port[0])
	gateway := fmt.Sprint("127.0.0.1:", port[1])
	s.Endpoint = "http://" + gateway
	config := strings.NewReplacer("DIR", s.dir, "MONITOR", monitor, "GATEWAY", gateway).Replace(configTemplate)
	if err := os.WriteFile(filepath.Join(s.dir, "ceph.conf"), []byte(config), 0o600); err != nil {
		return err
	}
	for _, step := range []struct {
		command  string
		isDaemon bool
	}{
		{command: "monmaptool --create --fsid " + clusterID + " --addv a [" + monitor + "] monmap"},
		{command: "ceph-mon -i a --mkfs --monmap monmap"},
		{command: "ceph-mon -i a -f", isDaemon: true},
		{command: "ceph osd create"},
		{command: "mkdir osd"},
		{command: "ceph-osd -i 0 --mkfs"},
		{command: "ceph-osd -i 0 -f", isDaemon: true},
		{command: "radosgw-admin user create --uid kvd --display-name kvd --access-key " + AccessKey +
			" --secret " + SecretKey},
		{command: "radosgw -f", isDaemon: true},
	} {
		if step.isDaemon {
			daemon := s.command(context.WithoutCancel(ctx), step.command)
			if err := daemon.Start(); err != nil {
				return err
			}
			s.daemons = append(s.daemons, daemon)
		} else if out, err := s.command(ctx, step.command).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", step.command, err, out)
		}
	}
	return s.createBucket(ctx)
}

func (s *Server) command(ctx context.Context, line string) *exec.Cmd {
	words := strings.Fields(line)
	cmd := exec.CommandContext(ctx, words[0], words[1:]...)
	cmd.Dir = s.dir
	cmd.Env = []string{"HOME=" + s.dir, "CEPH_CONF=" + filepath.Join(s.dir, "ceph.conf")}
	return cmd
}

func (s *Server) createBucket(ctx context.Context) error {
	client := s3.New(s3.Options{
		BaseEndpoint:     &s.Endpoint,
		Region:           "us-east-1",
		UsePathStyle:     true,
		Credentials:      credentials.NewStaticCredentialsProvider(AccessKey, SecretKey, ""),
		RetryMaxAttempts: 1,
	})
	for {
		_, err := client.CreateBucket(ctx, &s3.CreateBucketInput{Bucket: new(Bucket), ACL: types.BucketCannedACLPublicRead})
		if err == nil || !syncutil.Sleep(ctx, 100*time.Millisecond) {
			return err
		}
	}
}

// Stop kills the processes and waits for them. It is idempotent.
func (s *Server) Stop() {
	for _, daemon := range s.daemons {
		_ = daemon.Process.Kill()
		_ = daemon.Wait()
	}
	s.daemons = nil
}
