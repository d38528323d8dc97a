package shellword

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestQuote(t *testing.T) {
	for _, word := range []string{"", "s3://b/my runs/", "s3://b?a=1&b=2", "it's", "$HOME `id` *", "a\nb", "~"} {
		out, err := exec.Command("sh", "-c", "printf '[%s]' "+Quote(word)).Output()
		require.NoError(t, err)
		require.Equal(t, "["+word+"]", string(out))
	}
	require.Equal(t, "s3://b/runs/:read,write", Quote("s3://b/runs/:read,write"))
}
