package cloud

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestGCSPartsHaveTheClassAndKeyOfTheirObject(t *testing.T) {
	const key = "projects/example.com:p/cryptoKeys/k"
	for _, class := range []string{"STANDARD", "ARCHIVE"} {
		bucket := startGCS(t)
		bucket.defaultClass = "COLDLINE"
		headers := map[string]string{layout.StorageClass: class, layout.EncryptionKey: key}
		w := origin.Write{Key: "key", ID: "id", Headers: headers}
		o := openWritableAt(t, "gs://bucket", "a,b,c")
		upload, parts, want := putParts(t, o, w, maxComposeSources+1)
		otherNode := openWritableAt(t, "gs://bucket", "a,b,c")
		require.NoError(t, otherNode.Assemble(t.Context(), upload, parts))
		require.Len(t, bucket.objects, maxComposeSources)
		for name, obj := range bucket.objects {
			require.Equal(t, class, obj.StorageClass, name)
			require.Equal(t, key+"/cryptoKeyVersions/1", obj.KMSKeyName, name)
		}
		_, err := otherNode.Complete(t.Context(), w, upload, parts)
		require.NoError(t, err)
		require.Equal(t, want, readAll(t, o, "key"))
	}
}

// An upload queue can hold the ID of an upload that an earlier version has begun, which names a folder
// and no class. The upload either completes, or tells its writer to begin another.
func TestGCSUploadWithoutClassInItsID(t *testing.T) {
	for class, want := range map[string]error{"STANDARD": nil, "NEARLINE": origin.ErrNoUpload} {
		bucket := startGCS(t)
		o := openWritable(t, "gs://bucket")
		upload := origin.Upload{Key: "key", ID: "runs/" + origin.UploadDir + "/RANDOM/"}
		part, err := o.PutPart(t.Context(), upload, origin.Part{Number: 1}, []byte(content))
		require.NoError(t, err)
		w := origin.Write{Key: "key", ID: "id", Headers: map[string]string{layout.StorageClass: class}}
		_, err = o.Complete(t.Context(), w, upload, []origin.Part{part})
		require.ErrorIs(t, err, want)
		require.NoError(t, o.Abort(t.Context(), upload))
		require.NotContains(t, bucket.objects, upload.ID+part.Tag)
	}
}
