package layout

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAttributes(t *testing.T) {
	require.Empty(t, Attributes{Metadata: map[string]string{}}.Encode())

	// Many short names have the largest encoding.
	largest := Attributes{
		ContentType: strings.Repeat("t", MaxContentTypeSize), ETag: ETag([16]byte{}), Metadata: map[string]string{},
	}
	largest.GatewayETag = strings.Repeat("e", maxETagSize)
	for r, size := ' ', 0; size+len(string(r)) <= MaxMetadataSize; r++ {
		if isText(string(r)) {
			largest.Metadata[string(r)] = ""
			size += len(string(r))
		}
	}
	largest.Headers = map[string]string{}
	for _, name := range HeaderNames {
		largest.Headers[name] = strings.Repeat("h", MaxHeadersSize/len(HeaderNames))
	}
	for _, a := range []Attributes{
		{}, {ContentType: "image/jpeg"}, {GatewayETag: "e"}, {Metadata: map[string]string{"é": "", "b": "c"}}, largest,
	} {
		require.NoError(t, a.Validate())
		got, err := DecodeAttributes(a.Encode())
		require.NoError(t, err)
		require.Equal(t, a, got)
	}

	for name, a := range map[string]Attributes{
		"long content type": {ContentType: strings.Repeat("t", MaxContentTypeSize+1)},
		"header injection":  {ContentType: "a\r\nb: c"},
		"long header":       {Headers: map[string]string{Tagging: strings.Repeat("t", MaxHeadersSize+1)}},
		"empty name":        {Metadata: map[string]string{"": "v"}},
		"not UTF-8":         {Metadata: map[string]string{"k": "\xff"}},
		"too much":          {Metadata: map[string]string{"k": strings.Repeat("v", MaxMetadataSize)}},
	} {
		require.Error(t, a.Validate(), name)
		_, err := DecodeAttributes(a.Encode())
		require.Error(t, err, name)

		a.Headers = with(a.Headers, Encryption, "aws:kms")
		require.Equal(t, Attributes{Headers: map[string]string{Encryption: "aws:kms"}}.Encode(), a.Storable().Encode(), name)
	}
	require.Error(t, Attributes{Headers: map[string]string{"Authorization": "x"}}.Validate())
}

func FuzzDecodeAttributes(f *testing.F) {
	encoded := Attributes{ContentType: "a/b", Metadata: map[string]string{"k": "v"}}.Encode()
	for n := range len(encoded) + 1 {
		f.Add(encoded[:n])
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		a, err := DecodeAttributes(b)
		if err != nil {
			return
		}
		again, err := DecodeAttributes(a.Encode())
		require.NoError(t, err)
		require.Equal(t, a, again)
	})
}

func TestObjectAttributes(t *testing.T) {
	at := Place{Region: 1, Offset: 64}
	for _, modTime := range []int64{0, -1, MaxModTime, -MaxModTime} {
		want := Object{
			State:      StatePending,
			ModTime:    modTime,
			Key:        []byte("key"),
			Value:      []byte("value"),
			Attributes: []byte("attributes"),
		}
		b := make([]byte, 128)
		b = b[:EncodeObject(b, 7, at, want)]
		got, verdict := DecodeObject(b, 7, at)
		require.Equal(t, Valid, verdict)
		require.Equal(t, want, got)
		for i := 1; i < len(b); i++ {
			b[i] ^= 1
			_, verdict = DecodeObject(b, 7, at)
			require.NotEqual(t, Valid, verdict, "byte %d is not covered by the checksum", i)
			b[i] ^= 1
		}
	}
}
