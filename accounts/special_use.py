"""Maps common mailbox names to their special use (RFC 6154), for IMAP and for imports."""

from __future__ import annotations

import unicodedata

from mailraft.client import MailboxRole

INBOX = "INBOX"
DEFAULT_MAILBOXES = {
    MailboxRole.SENT: "Sent",
    MailboxRole.DRAFTS: "Drafts",
    MailboxRole.TRASH: "Trash",
    MailboxRole.JUNK: "Junk",
    MailboxRole.ARCHIVE: "Archive",
}

# The names that Thunderbird, Apple Mail, Outlook, Gmail, KMail, mutt, Pine and Roundcube use, in
# lower case.
_ROLE_NAMES = {
    MailboxRole.SENT: """
        sent; sent items; sent mail; sent-mail; sent messages; sent objects; sent email;
        gesendet; gesendete elemente; gesendete objekte; gesendete nachrichten;
        envoyés; éléments envoyés; messages envoyés; objets envoyés; courrier envoyé;
        enviados; elementos enviados; correo enviado; mensajes enviados;
        itens enviados; mensagens enviadas; e-mails enviados; enviadas;
        inviati; posta inviata; elementi inviati; messaggi inviati;
        verzonden; verzonden items; verzonden berichten; verzonden objecten;
        skickat; skickade; skickat mail; skickade objekt; sendt; sendt post; sendte elementer;
        sendte; sendt e-post; lähetetyt; lähetetyt viestit; saadetud kirjad; saadetud;
        wysłane; elementy wysłane; odeslané; odeslaná pošta; odoslané; elküldött; elküldött elemek;
        trimise; elemente trimise; poslano; poslane stavke; poslato; изпратени;
        отправленные; надіслані; відправлені; απεσταλμένα; gönderilmiş öğeler; gönderilmiş postalar;
        gönderilenler; נשלח; פריטים שנשלחו; المرسل; البريد المرسل; العناصر المرسلة;
        送信済み; 送信済みメール; 送信済みアイテム; 已发送; 已发送邮件; 已傳送郵件; 寄件備份;
        보낸편지함; 보낸 편지함; 보낸 메일함; đã gửi; ส่งแล้ว; terkirim
    """,
    MailboxRole.TRASH: """
        trash; bin; deleted; deleted items; deleted messages; wastebasket; rubbish;
        papierkorb; gelöscht; gelöschte elemente; gelöschte objekte; gelöschte nachrichten;
        corbeille; éléments supprimés; messages supprimés;
        papelera; papelera de reciclaje; elementos eliminados; eliminados; mensajes eliminados;
        lixeira; lixo; itens excluídos; itens eliminados; mensagens apagadas; reciclagem;
        cestino; posta eliminata; elementi eliminati; messaggi eliminati;
        prullenbak; prullenmand; verwijderde items; verwijderde berichten;
        papperskorg; papperskorgen; borttagna objekt; papirkurv; papirkurven; slettet post;
        slettede elementer; søppel; roskakori; poistetut; prügikast;
        kosz; elementy usunięte; koš; odstraněná pošta; odstránená pošta; kôš;
        kuka; lomtár; törölt elemek; coș de gunoi; gunoi; elemente șterse; smeće; smetnjak; кошче;
        корзина; удаленные; удалённые; кошик; видалені; κάδος απορριμμάτων; απορρίμματα;
        διαγραμμένα; çöp; çöp kutusu; silinmiş öğeler; אשפה; פריטים שנמחקו;
        المهملات; سلة المهملات;
        ゴミ箱; ごみ箱; 削除済みアイテム; 已删除; 已删除邮件; 废件箱;
        垃圾桶; 已刪除的郵件; 刪除的郵件;
        휴지통; 지운 편지함; thùng rác; ถังขยะ; sampah
    """,
    MailboxRole.DRAFTS: """
        drafts; draft; postponed; postponed-msgs; entwürfe; entwurf; brouillons; brouillon;
        borradores; borrador; rascunhos; rascunho; bozze; concepten; utkast; kladder; kladde;
        luonnokset; mustandid; wersje robocze; szkice; robocze; koncepty; rozepsané;
        rozpracované; piszkozatok; ciorne; schițe; skice; osnutki; чернови; черновики; чернетки;
        πρόχειρα; taslaklar; טיוטות; مسودات; المسودات; 下書き; 草稿; 草稿箱; 草稿匣; 임시보관함;
        임시 보관함; thư nháp; ร่างจดหมาย; draf
    """,
    MailboxRole.JUNK: """
        junk; spam; junk mail; junk email; junk e-mail; bulk; bulk mail; probably-spam;
        spamverdacht; junk-e-mail; unerwünscht; werbung; indésirables; courrier indésirable;
        courriers indésirables; pourriel; pourriels; correo no deseado; no deseado; correo basura;
        lixo eletrônico; lixo eletrónico; correio eletrónico de lixo; correio não solicitado;
        posta indesiderata; indesiderata; ongewenste e-mail; ongewenst; ongewenste reclame;
        skräppost; uønsket e-mail; uønsket mail; uønsket post; søppelpost; roskaposti; rämpspost;
        wiadomości-śmieci; śmieci; niechciane; nevyžádaná pošta; nevyžiadaná pošta; levélszemét;
        mesaje nedorite; neželjena pošta; vsiljena pošta; нежелана поща; спам;
        нежелательная почта; небажана пошта; ανεπιθύμητα; ανεπιθύμητη αλληλογραφία;
        istenmeyen; önemsiz e-posta; gereksiz; דואר זבל; ספאם; البريد العشوائي; بريد مزعج;
        迷惑メール; 垃圾邮件; 垃圾郵件; 스팸함; 스팸메일함; 정크 메일; thư rác; สแปม
    """,
    MailboxRole.ARCHIVE: """
        archive; archives; archived; archiv; archiviert; archivé; archivés; archivo; archivados;
        archivado; arquivo; arquivo morto; arquivados; arquivado; archivio; archiviati; archief;
        gearchiveerd; arkiv; arkisto; arhiiv; archiwum; archív; archívum; arhivă; arhiva; arhiv;
        архив; архів; αρχειοθήκη; arşiv; ארכיון; الأرشيف; أرشيف; アーカイブ; 归档; 存档; 封存;
        보관함; lưu trữ; เก็บถาวร; arsip
    """,
}
_ROLES = {name.strip(): role for role, names in _ROLE_NAMES.items() for name in names.split(";")}
# Some servers keep all mailboxes below one of these prefixes.
_PREFIXES = ("inbox", "[gmail]", "[google mail]")
# Personal folders often have these names. "Werbung" is German for advertising.
_AMBIGUOUS_NAMES = frozenset({"bin", "bulk", "werbung"})


def infer_role(path: tuple[str, ...]) -> MailboxRole:
    """Return the special-use role that a mailbox's name implies, such as SENT for "Sent Items".

    Only top-level mailboxes and the children of INBOX or of Gmail's prefix have an implied role.
    """
    if path == (INBOX,):
        return MailboxRole.INBOX
    if len(path) > 1 and path[0].lower() in _PREFIXES:
        path = path[1:]
    if len(path) != 1:
        return MailboxRole.NONE
    return _ROLES.get(unicodedata.normalize("NFC", path[0]).lower(), MailboxRole.NONE)


def suggest_role(path: tuple[str, ...]) -> MailboxRole:
    """Return the role that a mailbox may get for its name.

    An ambiguous name gets none, because mail clients empty the Trash and the Junk.
    """
    role = infer_role(path)
    if role and path[-1].lower() in _AMBIGUOUS_NAMES and not path[0].startswith("["):
        return MailboxRole.NONE
    return role
