//go:build inbox

// A mail application for the terminal, with plain gRPC stubs. docs/inbox.md explains its calls.
// It ends at any error that retries do not cure, where a real application would display the error.
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "example/mailraftv1"
)

const pageSize = 50

const help = `Commands: session, account ID, folders, list FOLDER_ID, search TEXT, open THREAD_ID,
save MESSAGE_ID PART_ID FILE, flag THREAD_ID, move THREAD_ID FOLDER_ID, reply MESSAGE_ID TEXT,
send ADDRESS TEXT, watch (until Ctrl-C)`

// A service shares the channel, and keeps the other variables in the session of each user.
var (
	conn       *grpc.ClientConn
	principal  *pb.Principal
	loginState string
	checked    time.Time // The time at which the session was last confirmed.
	account    string    // The user's own account, or one that is shared with the user.
	trashID    string
	query      *pb.MessageQuery
	rows       []*pb.QueryRow
	state      string // The state of the account that the rows reflect.
)

func main() {
	addresses, certs := parseArguments()
	conn = connect(addresses, certs, grpc.WithUnaryInterceptor(retry))
	input := bufio.NewScanner(os.Stdin)
	fmt.Print("Enter your name, a space and your password.\n> ")
	input.Scan()
	name, password, _ := strings.Cut(input.Text(), " ")
	logIn(name, password)
	fmt.Println(help)
	for fmt.Print("> "); input.Scan(); fmt.Print("> ") {
		checkSessionIfDue()
		run(input.Text())
	}
}

func run(line string) {
	command, text, _ := strings.Cut(line, " ")
	first, rest, _ := strings.Cut(text, " ")
	switch command {
	case "session":
		checkSession()
		fmt.Println("the session is valid")
	case "account":
		account = first
		query = nil // IDs and states belong to one account.
		showFolders()
		fmt.Println("using", account)
	case "folders":
		showFolders()
	case "list":
		folder := &pb.MessageQuery_MailboxId{MailboxId: first}
		query = &pb.MessageQuery{Mailbox: folder, CollapseThreads: true}
		showList()
	case "search":
		search := &pb.MessageFilter_Search{Search: &pb.SearchString{Text: "-in:trash " + text}}
		query = &pb.MessageQuery{Filter: &pb.MessageFilter{Condition: search}, CollapseThreads: true}
		showList()
	case "open":
		openThread(first)
	case "save":
		partID, path, _ := strings.Cut(rest, " ")
		save(first, partID, path)
	case "flag":
		addKeyword(selectThread(&pb.ThreadSelector{ThreadId: first, Trash: chooseTrashFilter()}), "$flagged")
	case "move":
		move(first, rest)
	case "reply":
		send(&pb.MessageFields{Original: &pb.MessageFields_Reply{Reply: &pb.Reply{MessageId: first}}, Text: rest})
	case "send":
		send(&pb.MessageFields{To: []*pb.EmailAddress{{Email: first}}, Subject: rest, Text: rest})
	case "watch":
		stayCurrent()
	default:
		fmt.Println(help)
	}
}

func logIn(name, password string) {
	response := must(pb.NewIdentityServiceClient(conn).LogIn(ctx, &pb.LogInRequest{
		Name:          name,
		Secret:        &pb.LogInRequest_Password{Password: password},
		ClientAddress: "127.0.0.1", // A web service passes the address of the user's device.
	}))
	principal = response.User.Principal
	account = principal.AccountId
	loginState = response.LoginState
	checked = time.Now()
	for _, share := range response.User.Shares {
		fmt.Println("shared:", share.AccountId)
	}
}

// checkSession fails if the login was revoked, which the calls for mail do not check.
func checkSession() {
	request := &pb.ResolveUserRequest{Name: principal.AccountId, LoginState: &loginState}
	principal = must(pb.NewIdentityServiceClient(conn).ResolveUser(ctx, request)).User.Principal
	checked = time.Now()
}

func checkSessionIfDue() {
	if time.Since(checked) > 2*time.Minute {
		checkSession()
	}
}

func readOptions() *pb.ReadOptions   { return &pb.ReadOptions{Principal: principal} }
func writeOptions() *pb.WriteOptions { return &pb.WriteOptions{Principal: principal} }

func showFolders() {
	request := &pb.ListMailboxesRequest{AccountId: account, ReadOptions: readOptions()}
	for more := true; more; more = request.PageToken != "" {
		page := must(pb.NewMailboxServiceClient(conn).ListMailboxes(ctx, request))
		setFolders(page.Mailboxes)
		request.PageToken = page.NextPageToken
	}
}

func setFolders(folders []*pb.Mailbox) {
	for _, folder := range folders {
		fmt.Printf("%s %q: %d unread of %d\n", folder.Id, folder.Name, folder.UnseenMessages, folder.TotalMessages)
		if folder.Role == pb.MailboxRole_MAILBOX_ROLE_TRASH {
			trashID = folder.Id
		}
	}
}

func showList() {
	page := must(pb.NewQueryServiceClient(conn).QueryMessages(ctx, &pb.QueryMessagesRequest{
		AccountId: account, ReadOptions: readOptions(), Query: query, Limit: proto.Uint32(pageSize),
	}))
	setRows(page.Rows, page.Total, page.State)
}

func setRows(newRows []*pb.QueryRow, total uint32, newState string) {
	rows = newRows
	state = newState
	for _, row := range rows {
		subject := row.Message.GetDerived().GetEnvelope().GetSubject()
		// The verb %q escapes any control characters that the sender has chosen.
		fmt.Printf("%s %q: %d unread of %d, flagged %t\n",
			row.Thread.Id, subject, row.Thread.UnreadMessages, row.Thread.TotalMessages, row.Thread.Flagged)
	}
	fmt.Printf("%d of %d threads\n", len(rows), total)
}

func chooseTrashFilter() pb.TrashFilter {
	if trashID != "" && query.GetMailboxId() == trashID {
		return pb.TrashFilter_TRASH_FILTER_ONLY
	}
	return pb.TrashFilter_TRASH_FILTER_UNSPECIFIED
}

func openThread(id string) {
	request := &pb.GetDisplayThreadRequest{
		AccountId: account, ReadOptions: readOptions(), ThreadId: id, Trash: chooseTrashFilter(), ConvertHtml: true,
	}
	for more := true; more; more = request.PageToken != "" {
		page := must(pb.NewDisplayServiceClient(conn).GetDisplayThread(ctx, request))
		shown := &pb.MessageIds{} // Selecting the thread would also mark mail that has just arrived.
		for _, each := range page.Messages {
			if each.Error != "" {
				fmt.Println(each.Message.Id, "cannot be read:", each.Error)
				continue
			}
			shown.Ids = append(shown.Ids, each.Message.Id)
			for _, part := range each.TextBody {
				fmt.Printf("%s %q\n", each.Message.Id, part.Text)
			}
			for _, part := range each.Attachments {
				fmt.Printf("%s part %s: %q, %d bytes\n", each.Message.Id, part.PartId, part.Name, part.SizeBytes)
			}
		}
		if len(shown.Ids) > 0 {
			addKeyword(&pb.MessageSelector{Selector: &pb.MessageSelector_Ids{Ids: shown}}, "$seen")
		}
		request.PageToken = page.NextPageToken
	}
}

func save(messageID, partID, path string) {
	request := &pb.DownloadPartRequest{AccountId: account, ReadOptions: readOptions(), MessageId: messageID, PartId: partID}
	stream := must(pb.NewDisplayServiceClient(conn).DownloadPart(ctx, request))
	file := must(os.Create(path))
	defer file.Close()
	for response, err := stream.Recv(); err != io.EOF; response, err = stream.Recv() {
		must(file.Write(must(response, err).GetChunk().GetData())) // The first response is a header.
	}
	fmt.Println("saved", path)
}

// selectThread returns nil for a nil thread, which is how a response says that no messages remain.
func selectThread(thread *pb.ThreadSelector) *pb.MessageSelector {
	if thread == nil {
		return nil
	}
	return &pb.MessageSelector{Selector: &pb.MessageSelector_Thread{Thread: thread}}
}

func addKeyword(messages *pb.MessageSelector, keyword string) {
	for messages != nil {
		response := must(pb.NewMessageServiceClient(conn).ModifyKeywords(ctx, &pb.ModifyKeywordsRequest{
			AccountId: account, RequestId: newRequestID(), WriteOptions: writeOptions(),
			Messages: messages, Add: []string{keyword},
		}))
		fmt.Println("marked", len(response.Changed), "as", keyword)
		messages = selectThread(response.RemainingThread)
	}
}

func move(threadID, folderID string) {
	for messages := selectThread(&pb.ThreadSelector{ThreadId: threadID}); messages != nil; {
		response := must(pb.NewMessageServiceClient(conn).MoveMessages(ctx, &pb.MoveMessagesRequest{
			AccountId:       account,
			RequestId:       newRequestID(),
			WriteOptions:    writeOptions(),
			Messages:        messages,
			SourceMailboxId: query.GetMailboxId(),
			Target:          &pb.MailboxTarget{Target: &pb.MailboxTarget_MailboxId{MailboxId: folderID}},
		}))
		fmt.Println("moved", len(response.Moved))
		messages = selectThread(response.RemainingThread)
	}
}

func send(fields *pb.MessageFields) {
	response := must(pb.NewSubmissionServiceClient(conn).SendMessage(ctx, &pb.SendMessageRequest{
		AccountId: account, RequestId: newRequestID(), WriteOptions: writeOptions(),
		Source: &pb.SendMessageRequest_Fields{Fields: fields},
	}))
	fmt.Println("queued for", response.Submission.Recipients[0].Email)
}

// stayCurrent subscribes again whenever the stream ends, as it does when its server restarts.
func stayCurrent() {
	for query != nil {
		switch err := watch(); {
		case status.Code(err) == codes.OutOfRange: // This is the code of STATE_TOO_OLD.
			reload()
		case !isTemporary(err) && status.Code(err) != codes.ResourceExhausted:
			log.Fatal(err)
		}
		time.Sleep(time.Second)
	}
	fmt.Println("List a folder first.")
}

func watch() error {
	streamCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewMessageServiceClient(conn).Watch(streamCtx)
	if err != nil {
		return err
	}
	subscribe := &pb.WatchRequest_Subscribe{Subscribe: &pb.WatchSubscribe{SinceState: state, Principal: principal}}
	_ = stream.Send(&pb.WatchRequest{AccountId: account, Action: subscribe}) // Recv reports the error.
	for {
		event, err := stream.Recv()
		if err != nil {
			return err
		}
		checkSessionIfDue() // Heartbeats keep this running in a quiet account.
		if end := event.GetEnd(); end != nil {
			return status.Error(codes.Code(end.Code), end.Message)
		}
		if change := event.GetChange(); change.GetSubscribed() {
			fmt.Println("subscribed")
		} else if change != nil {
			update(change.State)
		}
	}
}

func update(minState string) {
	options := &pb.ReadOptions{Principal: principal, MinState: minState}
	listFolders := &pb.ListMailboxesRequest{AccountId: account, ReadOptions: options}
	listChanges := &pb.ListQueryChangesRequest{AccountId: account, ReadOptions: options, Query: query, SinceState: state}
	results := must(pb.NewBatchServiceClient(conn).Execute(ctx, &pb.ExecuteRequest{Items: []*pb.BatchItem{
		{Request: &pb.BatchItem_ListMailboxes{ListMailboxes: listFolders}},
		{Request: &pb.BatchItem_ListQueryChanges{ListQueryChanges: listChanges}},
	}})).Results
	folders := results[0].GetListMailboxes()
	changes := results[1].GetListQueryChanges()
	// Reading again cures STATE_TOO_OLD and LIMIT_REACHED, and retries or reports any other error.
	if folders == nil || changes == nil || folders.NextPageToken != "" {
		reload()
		return
	}
	setFolders(folders.Mailboxes)
	if kept := applyChanges(changes); len(kept) == pageSize || len(kept) == int(changes.Total) {
		setRows(kept, changes.Total, changes.State)
	} else {
		showList() // The changes do not include the rows that move up from the second page.
	}
}

func reload() {
	showFolders()
	showList()
}

// applyChanges returns what is known of the first page after changes that cover the whole list.
func applyChanges(changes *pb.ListQueryChangesResponse) (kept []*pb.QueryRow) {
	removed := map[string]bool{}
	for _, id := range changes.RemovedIds {
		removed[id] = true
	}
	for _, row := range rows {
		if !removed[row.Message.Id] {
			kept = append(kept, row)
		}
	}
	for _, row := range changes.Added {
		if position := int(row.Position); position <= len(kept) {
			kept = append(kept[:position], append([]*pb.QueryRow{row}, kept[position:]...)...)
		}
	}
	if len(kept) > pageSize {
		return kept[:pageSize]
	}
	return kept
}
