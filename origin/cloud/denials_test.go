package cloud

import (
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
