use std::assert_matches;

use super::*;

const READER: CallingThread = CallingThread::new(1);
const OTHER: CallingThread = CallingThread::new(2);

/// An open file whose size the kernel knows.
struct File {
    view: FileView,
    content: ContentState,
    now: Instant,
}

impl File {
    fn open(size: u64) -> Self {
        let content = ContentState { epoch: 0, size };
        let mut file = Self {
            view: FileView::new(Some(content), SizeBounds::exactly(size), CacheMode::Keep),
            content,
            now: Instant::now(),
        };
        file.pass(Duration::ZERO);
        file.view.opened();
        file
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.view.observe(self.content, self.now);
    }

    /// Another mount commits. Returns whether the recall has invalidated the attributes.
    fn remote_commit(&mut self, size: u64) -> bool {
        let is_invalidated = self.view.expire_attrs(self.now);
        self.content = ContentState {
            epoch: self.content.epoch + 1,
            size,
        };
        self.pass(Duration::ZERO);
        is_invalidated
    }

    fn step(&mut self) -> Step {
        self.view.next_step(self.view.epoch(), self.now)
    }

    /// Executes all steps up to the end or a wait, and returns them.
    fn catch_up(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        loop {
            let step = self.step();
            match step {
                Step::Done => return steps,
                Step::Wait(_) => return [steps, vec![step]].concat(),
                Step::DropPages => self.view.pages_dropped(),
                Step::Extend { to, .. } => self.view.size_extended(to, self.view.epoch()),
            }
            steps.push(step);
        }
    }

    /// Answers the GETATTR before a read. Returns whether the kernel may cache the reply.
    fn getattr(&mut self, thread: CallingThread) -> bool {
        self.view.heard_from(thread);
        self.catch_up();
        self.view.getattr_replied(Some(thread), self.now);
        self.view.size_replied(self.content.size)
    }

    fn request(&self, range: Range<u64>) -> PageRead {
        PageRead {
            range,
            thread: READER,
            received_at: self.now,
        }
    }

    fn short_read(&mut self, read: &PageRead) -> ShortRead {
        let end = self.content.size.max(read.range.start);
        self.view.short_read(read, end, self.now)
    }
}

#[test]
fn own_writes_need_no_notification() {
    let mut file = File::open(100);
    file.content.size = 5000;
    file.pass(Duration::ZERO);
    file.view.written();
    assert!(!file.view.is_behind());
    assert_eq!(file.short_read(&file.request(4096..8192)), ShortRead::Reply);
    assert!(file.getattr(READER));
}

#[test]
fn pages_are_dropped_before_the_size_is_extended() {
    let mut file = File::open(100);
    assert!(file.remote_commit(5000));
    assert!(file.view.is_behind());
    let extend = Step::Extend {
        from: 100,
        to: 5000,
    };
    assert_eq!(file.catch_up(), [Step::DropPages, extend]);
    assert!(!file.view.is_behind());
}

#[test]
fn size_is_not_extended_over_a_page_that_a_shorter_version_has_filled() {
    let mut file = File::open(100);
    file.remote_commit(9000);
    let epoch = file.view.epoch();
    assert_eq!(file.step(), Step::DropPages);
    file.remote_commit(300);
    file.remote_commit(9000);
    file.view.pages_dropped();
    let step = file.view.next_step(epoch, file.now);
    assert_eq!(step, Step::Extend { from: 100, to: 300 });
}

#[test]
fn read_of_unknown_age_is_padded_and_its_page_dropped_again() {
    let mut file = File::open(6000);
    file.remote_commit(100);
    let read = file.request(0..8192);
    assert_eq!(file.short_read(&read), ShortRead::Pad(6000));
    assert_eq!(
        file.view.short_read(&read, 6000, file.now),
        ShortRead::Reply
    );

    assert_eq!(file.step(), Step::DropPages);
    assert_eq!(file.short_read(&read), ShortRead::Pad(6000));
    file.view.pages_dropped();
    assert!(file.view.is_behind());
    assert_eq!(file.catch_up(), [Step::DropPages]);
    assert_eq!(file.short_read(&read), ShortRead::Reduce);
}

#[test]
fn nothing_is_invalidated_while_a_reader_learns_the_smaller_size() {
    let mut file = File::open(6000);
    file.remote_commit(0);
    assert!(!file.getattr(READER));
    assert!(!file.remote_commit(100));
    assert_eq!(file.view.settling_size(), Some(0));
    assert_eq!(file.catch_up(), [Step::Wait(file.now + SETTLE_TIME)]);
    assert_eq!(file.short_read(&file.request(0..4096)), ShortRead::Reduce);

    assert!(!file.view.heard_from(OTHER));
    assert!(file.view.heard_from(READER));
    assert_matches!(file.step(), Step::Wait(_));
    file.view.reduction_sent(0);
    let extend = Step::Extend { from: 0, to: 100 };
    assert_eq!(file.catch_up(), [Step::DropPages, extend, Step::DropPages]);
}

#[test]
fn reader_is_awaited_even_if_the_file_has_regained_its_size() {
    let mut file = File::open(6000);
    file.remote_commit(100);
    file.getattr(READER);
    file.remote_commit(6000);
    assert!(!file.view.is_oversized());
    assert!(!file.view.expire_attrs(file.now));
    assert_matches!(file.step(), Step::Wait(_));
}

#[test]
fn silent_reader_delays_a_catch_up_only_briefly() {
    let mut file = File::open(6000);
    file.remote_commit(100);
    file.getattr(CallingThread::UNKNOWN);
    file.remote_commit(100);
    assert!(!file.view.heard_from(CallingThread::UNKNOWN));
    assert_matches!(file.step(), Step::Wait(_));
    file.pass(SETTLE_TIME);
    assert_eq!(file.catch_up(), [Step::DropPages]);
}

#[test]
fn attributes_are_cached_again_once_a_new_getattr_has_carried_the_size() {
    let mut file = File::open(6000);
    file.remote_commit(100);
    assert!(!file.getattr(READER));
    file.pass(10 * SETTLE_TIME);
    assert!(!file.getattr(READER));
    file.pass(SETTLE_TIME);
    assert!(file.getattr(READER));
}

#[test]
fn reads_beyond_the_end_are_answered_in_the_order_of_their_offsets() {
    let mut file = File::open(90_000);
    file.remote_commit(100);
    file.getattr(READER);
    let high = file.request(16384..20480);
    assert!(file.view.read_began(&high));
    assert_matches!(file.short_read(&high), ShortRead::Wait(_));
    let low = file.request(8192..16384);
    assert!(file.view.read_began(&low));
    file.pass(READ_ORDER_DELAY);
    assert_matches!(file.short_read(&high), ShortRead::Wait(_));
    assert_eq!(file.short_read(&low), ShortRead::Reduce);
    file.view.read_ended(8192);
    assert_matches!(file.short_read(&high), ShortRead::Wait(_));
    file.view.reduction_sent(8192);
    assert_eq!(file.short_read(&high), ShortRead::Reduce);
}

#[test]
fn read_of_a_shorter_version_continues_if_the_file_has_grown() {
    let mut file = File::open(6000);
    file.remote_commit(100);
    file.remote_commit(6000);
    let read = file.request(0..4096);
    assert_eq!(
        file.view.short_read(&read, 100, file.now),
        ShortRead::Continue
    );
}

#[test]
fn short_read_waits_for_a_truncation_through_this_mount() {
    let mut file = File::open(6000);
    file.view.truncation_began();
    file.content.size = 100;
    file.pass(Duration::ZERO);
    let read = file.request(0..8192);
    assert_matches!(file.short_read(&read), ShortRead::Wait(_));
    file.view.truncation_ended(Some(100), OTHER, file.now);
    assert_matches!(file.short_read(&read), ShortRead::Wait(_));
    assert!(file.view.heard_from(OTHER));
    assert_eq!(file.short_read(&read), ShortRead::Reply);
    assert!(!file.view.is_behind() && !file.view.is_oversized());
}

#[test]
fn inherited_file_is_caught_up_when_its_content_is_known() {
    let mut view = FileView::inherited();
    let now = Instant::now();
    assert_eq!(view.next_step(view.epoch(), now), Step::DropPages);
    view.pages_dropped();
    assert!(!view.is_behind());
    view.observe(ContentState { epoch: 0, size: 7 }, now);
    assert!(view.is_behind() && view.is_undersized() && view.is_oversized());
}

#[test]
fn second_part_of_a_misplaced_append_neither_ends_nor_extends_its_wait() {
    let mut file = File::open(19_000);
    file.remote_commit(0);
    file.catch_up();
    let until = file.now + SETTLE_TIME;
    for (size, end) in [(1480, 20_480), (3000, 22_000)] {
        assert!(!file.view.write_began(READER));
        file.content.size = size;
        file.view.observe(file.content, file.now);
        file.view.append_misplaced(end, READER, file.now);
        file.view.written();
        assert_eq!(file.step(), Step::Wait(until));
        file.pass(Duration::from_millis(1));
    }
    assert!(file.view.heard_from(READER));
    assert_eq!(file.step(), Step::DropPages);
}

#[test]
fn short_read_from_before_a_drop_does_not_limit_the_extension() {
    let mut file = File::open(100);
    let read = PageRead {
        range: 0..4096,
        thread: OTHER,
        received_at: file.now,
    };
    file.pass(Duration::from_millis(1));
    file.remote_commit(200);
    let epoch = file.view.epoch();
    assert_eq!(file.step(), Step::DropPages);
    assert_eq!(file.view.short_read(&read, 100, file.now), ShortRead::Reply);
    file.view.pages_dropped();
    file.remote_commit(300);
    let step = file.view.next_step(epoch, file.now);
    assert_eq!(step, Step::Extend { from: 100, to: 200 });
}
