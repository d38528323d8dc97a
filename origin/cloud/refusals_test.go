package cloud

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func completesUpload(r *http.Request) bool {
	return r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
}

// startOvertaking returns a bucket in which another program writes "key" just before the first n
// completions arrive. It keeps the contents that the key has, so the conditions of those completions hold.
func startOvertaking(t *testing.T, n int64) (url string, bucket *s3test.Memory, completions *atomic.Int64) {
	completions = &atomic.Int64{}
	url, bucket = startBehind(t, func(_ http.ResponseWriter, r *http.Request) bool {
		if completesUpload(r) && r.URL.Path == "/bucket/key" && completions.Add(1) <= n {
			obj, _ := bucket.Get("key")
			bucket.PutObject(obj)
		}
		return true
	})
	bucket.Put("key", []byte("theirs"))
	return url, bucket, completions
}

func TestOvertakenStreamSendsItsSpoolAgain(t *testing.T) {
	url, bucket, completions := startOvertaking(t, 2)
	data := threeParts()
	d := openRewriting(t, url, time.Minute, int64(len(data)))
	require.NoError(t, putDirect(t.Context(), d, origin.Write{Key: "key"}, data))
	require.EqualValues(t, 3, completions.Load())
	requireOnly(t, bucket, data)
}

func TestOvertakenStreamSendsItsPartsAgainAfterRewinds(t *testing.T) {
	for _, rewindable := range []bool{false, true} {
		url, bucket, completions := startOvertaking(t, 1)
		data := threeParts()
		size := int64(len(data))
		d := openRewriting(t, url, time.Minute, size)
		s := d.Create(t.Context(), origin.Write{Key: "key"}, direct.StreamOptions{Rewindable: rewindable})
		_, err := s.Write(data)
		require.NoError(t, err)
		for _, off := range []int64{origin.PartSize(0) + 1, origin.PartSize(0) + 2} { // in a part that was sent
			held, err := s.Rewind()
			require.NoError(t, err)
			require.NoError(t, s.CopyRange(held, 0, off))
			data[off]++
			_, err = s.Write(data[off : off+1])
			require.NoError(t, err)
			require.NoError(t, s.CopyRange(held, off+1, size-off-1))
		}
		_, err = s.Commit()
		s.Abort()
		require.NoError(t, err)
		require.EqualValues(t, 2, completions.Load())
		requireOnly(t, bucket, data)
	}
}

func TestOvertakenStreamWithoutItsPartsFailsAtOnce(t *testing.T) {
	data := threeParts()
	for _, rewriteSize := range []int{0, len(data) - 1} {
		url, bucket, completions := startOvertaking(t, 1)
		d := openRewriting(t, url, time.Minute, int64(rewriteSize))
		err := putDirect(t.Context(), d, origin.Write{Key: "key"}, data)
		require.ErrorIs(t, err, origin.ErrOvertaken)
		require.NotErrorIs(t, err, origin.ErrUncertain)
		require.EqualValues(t, 1, completions.Load())
		requireOnly(t, bucket, []byte("theirs"))
	}
}

func TestOvertakenAppendCopiesAgain(t *testing.T) {
	url, bucket, _ := startOvertaking(t, 1)
	old := threeParts()
	bucket.Put("key", old)
	d := openRewriting(t, url, time.Minute, int64(2*len(old)))
	_, err := beginAppend(t, d, "key", []byte("line")).Commit()
	require.NoError(t, err)
	require.True(t, slices.Equal(slices.Concat(old, []byte("line")), bucket.Contents("key")))
}

func TestOvertakenCopyGivesUpEventually(t *testing.T) {
	for overtaken, want := range map[int64]error{direct.MaxUploads - 1: nil, direct.MaxUploads: origin.ErrOvertaken} {
		url, bucket, completions := startOvertaking(t, overtaken)
		err := change(t.Context(), openDirect(t, url, time.Minute), bucket, "copy", origin.Write{Key: "key"})
		require.ErrorIs(t, err, want)
		require.EqualValues(t, direct.MaxUploads, completions.Load())
	}
}

// A response that has lost its code, or whose code is not the documented one, must not keep kvd repeating a
// completion either.
func TestRefusedCompletionDemandsAnotherUpload(t *testing.T) {
	for _, c := range []struct {
		reply reply
		want  error
	}{
		{reply: reply{http.StatusConflict, "ConditionalRequestConflict"}, want: origin.ErrOvertaken},
		{reply: reply{http.StatusConflict, ""}, want: origin.ErrOvertaken},
		{reply: reply{http.StatusBadRequest, "BadDigest"}, want: origin.ErrNoUpload},
		{reply: reply{http.StatusBadRequest, "InvalidPart"}, want: origin.ErrNoUpload},
		{reply: reply{http.StatusNotFound, "NoSuchKey"}, want: origin.ErrNoUpload},
		{reply: reply{http.StatusBadRequest, "EntityTooSmall"}, want: origin.ErrMisconfigured},
	} {
		t.Run(fmt.Sprint(c.reply), func(t *testing.T) {
			answer := func(w http.ResponseWriter, _ *http.Request) { c.reply.write(w, "s3") }
			url, _ := startBehind(t, refusing(completesUpload, answer))
			o := openWritable(t, url)
			w := origin.Write{Key: "key", ID: "id"}
			upload, err := o.CreateUpload(t.Context(), w)
			require.NoError(t, err)
			part, err := o.PutPart(t.Context(), upload, origin.Part{Number: 1}, []byte(content))
			require.NoError(t, err)
			_, err = o.Complete(t.Context(), w, upload, []origin.Part{part})
			require.ErrorIs(t, err, c.want)
			require.NotErrorIs(t, err, origin.ErrUnavailable)
		})
	}
}

// The code of this refusal arrives after its status, while the request's body is still being sent.
func TestEarlyRefusalKeepsItsCode(t *testing.T) {
	const refusals = 2 // kvd repeats even a denied request once
	var puts atomic.Int64
	isRefused := func(r *http.Request) bool { return r.Method == http.MethodPut && puts.Add(1) <= refusals }
	url, bucket := startBehind(t, refusing(isRefused, func(w http.ResponseWriter, r *http.Request) {
		control := http.NewResponseController(w)
		_ = control.EnableFullDuplex()
		w.WriteHeader(http.StatusForbidden)
		_ = control.Flush()
		_, _ = io.Copy(io.Discard, r.Body)
		fmt.Fprint(w, "<Error><Code>RequestLimitExceeded</Code></Error>")
	}))
	data := make([]byte, 2*origin.PartSize(0))
	require.NoError(t, putDirect(t.Context(), openDirect(t, url, time.Minute), origin.Write{Key: "key"}, data))
	requireOnly(t, bucket, data)
}
