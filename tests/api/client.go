// Uses the client that oapi-codegen has generated. Usage: client URL TOKEN
package main

import (
	"context"
	"log"
	"net/http"
	"os"

	"client/flotte"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func expect(holds bool, body []byte) {
	if !holds {
		log.Panicf("unexpected answer: %s", body)
	}
}

func ptr[T any](value T) *T { return &value }

func main() {
	ctx := context.Background()
	login := flotte.WithRequestEditorFn(func(_ context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+os.Args[2])
		return nil
	})
	api := must(flotte.NewClientWithResponses(os.Args[1], login))

	nodes := must(api.ListNodesWithResponse(ctx))
	expect(len(nodes.JSON200.Items) > 0, nodes.Body)
	status := must(api.GetStatusWithResponse(ctx))
	expect(status.JSON200 != nil, status.Body)

	user := flotte.SetUser{Name: "go", GenerateSecret: ptr(true)}
	for _, code := range []int{201, 412} {
		answer := must(api.SetUserWithResponse(ctx, &flotte.SetUserParams{IfNoneMatch: ptr("*")}, user))
		expect(answer.StatusCode() == code && (code == 412 || len(*answer.JSON201.Secret) == 32), answer.Body)
	}

	created := must(api.SetSinkWithResponse(ctx, nil, flotte.SinkSettingsInput{
		Name:             ptr("go"),
		Topics:           &[]string{"go"},
		Qos0:             ptr(true),
		Overflow:         ptr(flotte.SinkOverflow("refuse")),
		QueueMaxMessages: ptr(uint32(70)),
		Http:             &flotte.HttpTargetInput{Url: os.Args[1] + "/none"},
	}))
	expect(created.JSON201 != nil, created.Body)
	unchanged := &flotte.SetSinkParams{IfMatch: ptr(created.HTTPResponse.Header.Get("ETag"))}
	paused := must(api.SetSinkWithResponse(ctx, unchanged, flotte.SinkSettingsInput{Name: ptr("go"), Paused: ptr(true)}))
	sink := paused.JSON200
	expect(sink != nil && sink.Paused && sink.Qos0 && sink.Overflow == "refuse" && sink.QueueMaxMessages != nil, paused.Body)

	removedSink := must(api.RemoveSinkWithResponse(ctx, "go", nil))
	removedUser := must(api.RemoveUserWithResponse(ctx, "go", nil))
	expect(removedSink.StatusCode() == 204 && removedUser.StatusCode() == 204, append(removedSink.Body, removedUser.Body...))
}
