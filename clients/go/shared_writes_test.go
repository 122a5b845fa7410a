package evenkeel

import (
	"testing"

	"google.golang.org/grpc/codes"

	v1 "evenkeel/v1"
)

func TestOnlyCongestionKeepsMoreWritesOnTheStream(t *testing.T) {
	written := &v1.StreamedResult_Written{Written: new(v1.BatchResponse)}
	refused := func(code codes.Code) *v1.StreamedResult_Error {
		return &v1.StreamedResult_Error{Error: &v1.WriteError{Code: int32(code)}}
	}
	for result, takesMore := range map[*v1.StreamedResult]bool{
		{Tag: 1, Result: written}:                          true,
		{Tag: 1, Result: refused(codes.ResourceExhausted)}: true,
		{Tag: 1, Result: refused(codes.Unavailable)}:       false,
		{Tag: streamWritesMax, Result: written}:            false,
	} {
		s := &writeStream{inFlight: map[uint64]*streamedWrite{}}
		add := func() bool { return s.add(&streamedWrite{request: new(v1.StreamedWrite)}) }
		for range streamWritesMax {
			add()
		}
		if s.noteResponse([]*v1.StreamedResult{result}); add() != takesMore {
			t.Errorf("after %v, taking more should be %t", result, takesMore)
		}
	}
}
