package cloud

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestDenialOfWhatHasWorked(t *testing.T) {
	everything := s3test.Faults{Failure: s3test.Denied}
	noBucket := s3test.Faults{Failure: s3test.NoBucket}
	onlyA := s3test.Faults{DenyPrefix: "a/"}
	for name, test := range map[string]struct {
		served []string
		faults s3test.Faults
		want   error // for the directory a
	}{
		"nothing has worked":          {faults: everything, want: origin.ErrDenied},
		"the same request has worked": {served: []string{"a/", "b/"}, faults: onlyA, want: origin.ErrUnavailable},
		"another no longer works":     {served: []string{"b/"}, faults: everything, want: origin.ErrUnavailable},
		"another still works":         {served: []string{"b/"}, faults: onlyA, want: origin.ErrDenied},

		"a bucket has never existed":   {faults: noBucket, want: origin.ErrMisconfigured},
		"a bucket has served the same": {served: []string{"a/"}, faults: noBucket, want: origin.ErrUnavailable},
		"a bucket has served another":  {served: []string{"b/"}, faults: noBucket, want: origin.ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			s := startS3(t, "a/key", "b/key")
			d := driverAt(t, s.BucketURL("bucket"))
			use := func(dir string) map[string]error {
				_, statErr := d.Stat(t.Context(), dir+"key")
				_, listErr := d.List(t.Context(), origin.Query{Prefix: dir})
				_, body, readErr := d.Read(t.Context(), origin.Range{Key: dir + "key", Length: 1})
				if readErr == nil {
					_ = body.Close()
				}
				return map[string]error{"stat": statErr, "list": listErr, "read": readErr}
			}
			for _, dir := range test.served {
				for request, err := range use(dir) {
					require.NoError(t, err, request)
				}
			}
			s.SetFaults(test.faults)
			for request, err := range use("a/") {
				requireClass(t, test.want, err, request)
			}
		})
	}
}

func TestInspectDoesNotTakeAMissingBucketForAMissingKey(t *testing.T) {
	s := startS3(t, "source")
	d := driverAt(t, s.BucketURL("bucket"))
	s.SetFaults(s3test.Faults{Failure: s3test.NoBucket})
	_, _, err := d.Inspect(t.Context(), "source")
	requireClass(t, origin.ErrMisconfigured, err, "before the bucket has served a read")

	s.SetFaults(s3test.Faults{})
	_, err = d.Stat(t.Context(), "source")
	require.NoError(t, err)
	s.SetFaults(s3test.Faults{Failure: s3test.NoBucket})
	_, _, err = d.Inspect(t.Context(), "source")
	requireClass(t, origin.ErrUnavailable, err, "afterwards")
}

// A gateway that is restarting answers the HEAD request without its buckets, and then fails the GET.
func TestUnexplainedMissIsNotAMissingKey(t *testing.T) {
	isolate(t)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Amz-Request-Id", "1")
		if r.Method == http.MethodHead {
			w.WriteHeader(http.StatusNotFound)
		} else {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer s.Close()
	d := driverAt(t, "s3://bucket?anonymous=true&endpoint="+s.URL)
	_, _, err := d.Inspect(t.Context(), "key")
	requireClass(t, origin.ErrUnavailable, err, "inspect")
}

func TestEachDriverWaitsForAMissingBucket(t *testing.T) {
	for _, test := range []struct {
		scheme string
		reply  reply
	}{
		{scheme: "s3", reply: reply{404, "NoSuchBucket"}},
		{scheme: "gs", reply: reply{404, "The specified bucket does not exist."}},
		{scheme: "az", reply: reply{404, "ContainerNotFound"}},
		{scheme: "hf", reply: reply{404, "RepoNotFound"}},
		{scheme: "hf", reply: reply{404, "RevisionNotFound"}},
	} {
		t.Run(test.scheme+" "+test.reply.code, func(t *testing.T) {
			s := startScriptedStore(t, test.scheme)
			s.reply.Store(&test.reply)
			d := driverAt(t, s.url)
			// The scripted store has only errors, so the test records an earlier success itself.
			served := d.(interface{ servedSoFar() *servedRequests }).servedSoFar()
			served.add(readRequest{kind: headRequest, key: "other"})
			errs := requestErrors(t, d)
			for _, request := range []string{"stat", "read", "list"} {
				requireClass(t, origin.ErrUnavailable, errs[request], request)
			}
		})
	}
}

func (b *bucket) servedSoFar() *servedRequests { return &b.served }

func TestGraceForDenialsIsBounded(t *testing.T) {
	denied, other := readRequest{key: "denied"}, readRequest{key: "other"}
	var served servedRequests
	now := time.Now()
	denyAfter := func(d time.Duration) bool {
		now = now.Add(d)
		return served.recordDenial(denied, now)
	}
	const step = denialGrace * 2 / 3

	served.add(denied)
	require.True(t, denyAfter(0))
	require.True(t, denyAfter(step))
	served.add(denied)
	require.True(t, denyAfter(step), "a success ends the series")
	require.True(t, denyAfter(time.Hour), "so does a time without denials")
	require.True(t, denyAfter(step))
	served.add(other)
	require.False(t, denyAfter(step), "the success of another request does not")
	require.Nil(t, served.closest(other))
}
