package plugin

import (
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestBooleanAttributes(t *testing.T) {
	var v volume
	require.NoError(t, v.setAttributes(map[string]string{"url": "s3://b", "writable": "True", "client": "false"}))
	require.True(t, v.Writable)
	require.False(t, v.Client)

	err := new(volume).setAttributes(map[string]string{"url": "s3://b", "skipInvalid": "some"})
	require.ErrorContains(t, err, `the attribute "skipInvalid" is "some": expected true or false`)
}
