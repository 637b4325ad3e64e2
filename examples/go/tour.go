//go:build tour

// A tour of the mailraft API with plain gRPC stubs. docs/api.md explains how to run it.
package main

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"log"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "example/mailraftv1"
)

const account = "go-tour"

var conn *grpc.ClientConn

func main() {
	conn = connect(parseArguments())

	createAccount()
	createAccount() // This one fails.
	fetchRaw(deliver(
		"From: Ann <ann@example.org>\nSubject: Lunch\nMessage-ID: <1@example.org>\n\nAt noon?",
		"From: Ben <ben@example.org>\nSubject: Re: Lunch\nIn-Reply-To: <1@example.org>\n\nYes.",
	))
	largeID := deliver(makeLargeMail())[0]
	state := showInbox()
	openMessage(largeID)

	fmt.Println("Delivering a message every second. Kill a node now, or press Ctrl-C to stop.")
	go func() {
		for number := 1; ; number++ {
			deliver(fmt.Sprintf("From: Ann <ann@example.org>\nSubject: Reminder %d\n\nLunch!", number))
			time.Sleep(time.Second)
		}
	}()
	// A stream ends with its server. Subscribing again from the last state misses nothing.
	for {
		if err := watch(&state); !isTemporary(err) {
			log.Fatal(err)
		}
		time.Sleep(time.Second)
	}
}

// An error has a gRPC code, a reason for programs, and a message for people.
func createAccount() {
	var trailer metadata.MD
	request := &pb.CreateAccountRequest{AccountId: account, RequestId: newRequestID()}
	_, err := pb.NewAccountServiceClient(conn).CreateAccount(ctx, request, grpc.Trailer(&trailer))
	switch reason := strings.Join(trailer.Get("x-mailraft-reason"), ""); {
	case err == nil:
		fmt.Println("created", account)
	case reason == "ACCOUNT_EXISTS":
		fmt.Printf("%s: %s\n", reason, status.Convert(err).Message())
	default:
		log.Fatal(err)
	}
}

// One call delivers up to 256 messages, and each recipient has its own result. The channel retries
// neither those results nor large requests, so this function does, with the same request IDs.
func deliver(mails ...string) []string {
	request := &pb.DeliverMessagesRequest{}
	for _, mail := range mails {
		raw := []byte(strings.ReplaceAll(mail, "\n", "\r\n"))
		request.Deliveries = append(request.Deliveries, &pb.Delivery{
			RequestId:  newRequestID(),
			Content:    &pb.Content{Encoding: &pb.Content_Raw{Raw: raw}},
			Recipients: []*pb.Recipient{{AccountId: account}},
		})
	}
	for attempt := 1; ; attempt++ {
		var ids []string
		response, err := pb.NewMessageServiceClient(conn).DeliverMessages(ctx, request)
		for _, result := range response.GetResults() {
			recipient := result.Recipients[0]
			ids = append(ids, recipient.MessageId)
			if recipient.Code != 0 {
				err = status.Error(codes.Code(recipient.Code), recipient.Message)
			}
		}
		if !isTemporary(err) || attempt == 5 {
			return must(ids, err)
		}
		time.Sleep(time.Second)
	}
}

// A batch runs up to 256 calls for any accounts, at a fraction of the cost of separate calls.
func fetchRaw(ids []string) {
	batch := &pb.ExecuteRequest{}
	for _, id := range ids {
		get := &pb.GetBlobRequest{AccountId: account, Source: &pb.GetBlobRequest_MessageId{MessageId: id}}
		batch.Items = append(batch.Items, &pb.BatchItem{Request: &pb.BatchItem_GetBlob{GetBlob: get}})
	}
	for _, result := range must(pb.NewBatchServiceClient(conn).Execute(ctx, batch)).Results {
		if failure := result.GetError(); failure != nil {
			fmt.Println("not fetched:", failure.Message)
		} else {
			fmt.Println("fetched", len(result.GetGetBlob().Content.GetRaw()), "bytes")
		}
	}
}

func showInbox() (state string) {
	inbox := &pb.MessageQuery_MailboxRole{MailboxRole: pb.MailboxRole_MAILBOX_ROLE_INBOX}
	page := must(pb.NewQueryServiceClient(conn).QueryMessages(ctx, &pb.QueryMessagesRequest{
		AccountId: account,
		Query:     &pb.MessageQuery{Mailbox: inbox, CollapseThreads: true},
		Limit:     proto.Uint32(10),
	}))
	fmt.Println("inbox:", page.Total, "threads")
	for _, row := range page.Rows {
		var names []string
		for _, participant := range row.Thread.Participants {
			names = append(names, participant.Name)
		}
		fmt.Printf("  %s: %s (%d unread) %s\n",
			strings.Join(names, ", "), getSubject(row.Message), row.Thread.UnreadMessages, row.Thread.Preview)
	}
	return page.State
}

func openMessage(id string) {
	display := pb.NewDisplayServiceClient(conn)
	shown := must(display.GetDisplayMessage(ctx, &pb.GetDisplayMessageRequest{AccountId: account, MessageId: id}))
	fmt.Println("opened:", getSubject(shown.Message))
	for _, part := range shown.TextBody {
		fmt.Println(" ", part.Text)
	}
	for _, part := range shown.Attachments {
		request := &pb.DownloadPartRequest{AccountId: account, MessageId: id, PartId: part.PartId}
		stream, received := must(display.DownloadPart(ctx, request)), 0
		for response, err := stream.Recv(); err != io.EOF; response, err = stream.Recv() {
			received += len(must(response, err).GetChunk().GetData()) // The first response is a header.
		}
		fmt.Printf("  %s: downloaded %d of %d bytes\n", part.Name, received, part.SizeBytes)
	}
}

// watch prints new mail and advances the state, until the stream breaks.
func watch(state *string) error {
	streamCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewMessageServiceClient(conn).Watch(streamCtx)
	if err != nil {
		return err
	}
	subscribe := &pb.WatchRequest_Subscribe{Subscribe: &pb.WatchSubscribe{SinceState: *state}}
	_ = stream.Send(&pb.WatchRequest{AccountId: account, Action: subscribe}) // Recv reports the error.
	for {
		event, err := stream.Recv()
		if end := event.GetEnd(); end != nil {
			return status.Error(codes.Code(end.Code), end.Message)
		}
		for more := event.GetChange() != nil; more; {
			more, err = showNewMail(state)
		}
		if err != nil {
			return err
		}
	}
}

// showNewMail prints one page of the mail that has arrived since a state, and advances the state.
func showNewMail(state *string) (more bool, err error) {
	messages, types := pb.NewMessageServiceClient(conn), []pb.ObjectType{pb.ObjectType_OBJECT_TYPE_MESSAGE}
	page, err := messages.ListChanges(ctx, &pb.ListChangesRequest{AccountId: account, SinceState: *state, Types: types})
	if err != nil {
		return false, err
	}
	if len(page.Changes) > 0 && len(page.Changes[0].Created) > 0 {
		ids := &pb.MessageSelector_Ids{Ids: &pb.MessageIds{Ids: page.Changes[0].Created}}
		created, err := messages.BatchGetMessages(ctx, &pb.BatchGetMessagesRequest{
			AccountId: account,
			Messages:  &pb.MessageSelector{Selector: ids},
			View:      pb.MessageView_MESSAGE_VIEW_ENVELOPE,
		})
		if err != nil {
			return false, err
		}
		for _, message := range created.Messages {
			fmt.Println("new mail:", getSubject(message))
		}
	}
	*state = page.NewState
	return page.More, nil
}

func getSubject(message *pb.Message) string {
	return message.GetDerived().GetEnvelope().GetSubject()
}

func makeLargeMail() string {
	lines, content := make([]string, 156_250), make([]byte, 48)
	for i := range lines {
		must(rand.Read(content))
		lines[i] = base64.StdEncoding.EncodeToString(content)
	}
	return `From: Eva <eva@example.org>
Subject: Photos
Content-Type: multipart/mixed; boundary=part

--part
Content-Type: text/plain; charset=iso-8859-1
Content-Transfer-Encoding: quoted-printable

Greetings from Z=FCrich!
--part
Content-Type: application/zip; name*=utf-8''Z%C3%BCrich.zip
Content-Transfer-Encoding: base64

` + strings.Join(lines, "\n") + "\n--part--"
}
