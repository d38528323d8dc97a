package checkpoint_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startS3 serves a bucket over HTTP, so that the real driver meets the fake's rules. Each request first
// goes to intercept, which reports whether it has answered.
func startS3(
	t *testing.T, bucket *s3test.Memory, intercept func(http.ResponseWriter, *http.Request) bool,
) origin.Store {
	s3 := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	t.Cleanup(s3.Close)
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !intercept(w, r) {
			s3.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(front.Close)
	store, err := cloud.NewStore("s3://bucket?anonymous=true&endpoint="+front.URL, cloud.Messages{})
	require.NoError(t, err)
	return store
}

// startUploading starts a cluster in real time, and returns the configuration of its clients.
func startUploading(t *testing.T, nodes int, store origin.Store) core.Config {
	c := servertest.Start(t, nodes, 2, func(cfg *server.Config) { cfg.Stores = []origin.Store{store} })
	return core.Config{Config: kvd.Config{Endpoints: c.Configs[0].Join, Logger: servertest.Logger(t)}}
}

func openWriter(t *testing.T, cfg core.Config, namespace string) *core.Client {
	cfg.Namespace = namespace
	cfg.Writable = true
	c, err := core.Dial(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// requestKind names a request that changes a bucket, and returns "" for any other.
func requestKind(r *http.Request) string {
	inUpload := r.URL.Query().Has("uploadId")
	kinds := map[string]string{http.MethodPut: "put", http.MethodDelete: "delete", http.MethodPost: "create"}
	if inUpload {
		kinds = map[string]string{http.MethodPut: "part", http.MethodDelete: "abort", http.MethodPost: "complete"}
	}
	return kinds[r.Method]
}

type refusal struct {
	status int
	code   string
}

func (r refusal) send(w http.ResponseWriter) {
	w.Header().Set("X-Amz-Request-Id", "1")
	w.WriteHeader(r.status)
	fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", r.code)
}

// A refusedJob has a change that the bucket keeps refusing, and a completion marker that waits for it.
type refusedJob struct {
	key      string
	refusals map[string]refusal // by requestKind
	advice   string             // is in the reason that the health check gives
	discards bool               // whether the remedy is to discard the change, or else to end the refusal
}

func refusedJobs() (jobs []refusedJob) {
	denied := refusal{http.StatusForbidden, "AccessDenied"}
	conflict := refusal{http.StatusConflict, "ConditionalRequestConflict"}
	for _, job := range []refusedJob{
		{key: "small", refusals: map[string]refusal{"put": denied}, advice: "AccessDenied"},
		{key: "small", refusals: map[string]refusal{"put": {400, "InvalidTag"}}, advice: "tags"},
		{key: "small", refusals: map[string]refusal{"put": {400, "KeyTooLongError"}}, advice: "name"},
		{key: "directory/", refusals: map[string]refusal{"put": {501, "NotImplemented"}}, advice: "does not implement"},
		{key: "deleted", refusals: map[string]refusal{"delete": denied}, advice: "AccessDenied"},
		{key: "large", refusals: map[string]refusal{"create": {400, "KMS.DisabledException"}}, advice: "KMS key"},
		{key: "large", refusals: map[string]refusal{"part": {400, "EntityTooLarge"}}, advice: "size"},
		{key: "large", refusals: map[string]refusal{"complete": {400, "InvalidPart"}}, advice: "begins another"},
		{key: "large", refusals: map[string]refusal{"complete": conflict}, advice: "stop the other writer"},
		{key: "large", refusals: map[string]refusal{"complete": conflict, "abort": denied}, advice: "abort the upload"},
	} {
		jobs = append(jobs, job)
		job.discards = true
		jobs = append(jobs, job)
	}
	return jobs
}

func TestHealthNamesEachRefusalWithItsRemedies(t *testing.T) {
	testutil.Slow(t)
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	jobs := refusedJobs()
	var refused sync.Map // has the refusals of a job by the path of its key
	bucket := &s3test.Memory{}
	cfg := startUploading(t, 1, startS3(t, bucket, func(w http.ResponseWriter, r *http.Request) bool {
		refusals, ok := refused.Load(r.URL.Path)
		if !ok {
			return false
		}
		answer, ok := refusals.(map[string]refusal)[requestKind(r)]
		if ok {
			answer.send(w)
		}
		return ok
	}))
	operator, err := admin.Dial(cfg.Config)
	require.NoError(t, err)
	defer operator.Close()

	values := map[string][]byte{"small": []byte("1"), "large": servertest.RandomValue(9 << 20), "directory/": nil}
	clients := make([]*core.Client, len(jobs))
	for i, job := range jobs {
		name := fmt.Sprint("job-", i)
		bucket.Put(name+"/deleted", []byte("old"))
		spec := admin.NamespaceSpec{Name: name, Origin: "s3://bucket/" + name, Writable: true}
		_, err := operator.CreateNamespace(ctx, spec)
		require.NoError(t, err)
		clients[i] = openWriter(t, cfg, name)
		refused.Store("/bucket/"+name+"/"+job.key, job.refusals)
		if job.key == "deleted" {
			_, err = clients[i].Delete(ctx, []byte(job.key))
		} else {
			_, err = clients[i].Put(ctx, []byte(job.key), values[job.key])
		}
		require.NoError(t, err)
		_, err = clients[i].Put(ctx, []byte("marker"), nil)
		require.NoError(t, err)
	}

	// uploadReasons returns the texts of the reasons that concern a job's uploads.
	uploadReasons := func(name string) (texts string) {
		report, err := operator.Report(ctx)
		require.NoError(t, err)
		for _, r := range health.Check(report, health.Limits{}).Reasons {
			if (r.Code == health.UploadBlocked || r.Code == health.UploadConflict) && strings.Contains(r.Text, name+"/") {
				texts += r.Text
			}
		}
		return texts
	}
	for i, job := range jobs {
		name := fmt.Sprint("job-", i)
		var text string
		testutil.Eventually(t, fmt.Sprintf("the health check explains %+v", job), func() bool {
			text = uploadReasons(name)
			return strings.Contains(text, job.advice)
		})
		require.Regexp(t, `kvctl .*resolve .*--discard`, text)
		require.Contains(t, text, job.key)
		require.NotContains(t, bucket.Keys(name), name+"/marker")

		if job.discards {
			require.NoError(t, clients[i].Resolve(ctx, []byte(job.key), core.Discard), text)
		} else {
			refused.Delete("/bucket/" + name + "/" + job.key)
		}
	}
	for i, job := range jobs {
		name := fmt.Sprint("job-", i)
		testutil.Eventually(t, fmt.Sprintf("the queue of %+v drains", job), func() bool {
			return clients[i].Flush(ctx, nil, nil) == nil
		})
		require.Empty(t, uploadReasons(name))
		require.Contains(t, bucket.Keys(name), name+"/marker")
		_, exists := bucket.Get(name + "/" + job.key)
		require.Equal(t, job.discards == (job.key == "deleted"), exists, "%+v", job)
	}
}
