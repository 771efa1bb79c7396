//! Processes on Windows.

#![expect(unsafe_code, reason = "the standard library does not offer these system calls")]

use std::collections::BTreeSet;
use std::io;
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::os::windows::process::CommandExt;
use std::process::{Child, Command, ExitStatus};
use std::ptr::null;
use std::sync::LazyLock;
use std::time::Duration;

use windows_sys::Win32::Foundation::{FILETIME, HANDLE, INVALID_HANDLE_VALUE};
use windows_sys::Win32::System::Diagnostics::ToolHelp::{
    CreateToolhelp32Snapshot, TH32CS_SNAPTHREAD, THREADENTRY32, Thread32First, Thread32Next,
};
use windows_sys::Win32::System::JobObjects::{
    AssignProcessToJobObject, CreateJobObjectW, JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE,
    JOBOBJECT_EXTENDED_LIMIT_INFORMATION, JobObjectExtendedLimitInformation,
    SetInformationJobObject,
};
use windows_sys::Win32::System::Threading::{
    CREATE_NEW_PROCESS_GROUP, GetCurrentProcess, GetCurrentThread, GetProcessTimes, GetThreadTimes,
    OpenThread, ResumeThread, SuspendThread, THREAD_SUSPEND_RESUME, TerminateProcess,
};

/// The name of the means by which a process is killed.
pub const KILL: &str = "TerminateProcess";

/// The exit code that [`Child::kill`] gives a process.
const KILLED: u32 = 1;

/// Ends this process at once, without running any more of its code.
pub fn kill_self() -> io::Result<()> {
    // SAFETY: The call takes no pointers. It returns only if it fails.
    unsafe { TerminateProcess(GetCurrentProcess(), KILLED) };
    Err(io::Error::last_os_error())
}

/// Returns whether a process can have been ended by [`kill_self`] or [`Child::kill`].
pub fn is_kill(status: ExitStatus) -> bool {
    status.code() == Some(KILLED.cast_signed())
}

/// Stops or continues all threads of a child. It does nothing if the child has ended.
pub fn set_paused(child: &Child, is_paused: bool) {
    // A thread can start another before it is stopped, so look again until none is new.
    let mut done = BTreeSet::new();
    loop {
        let mut ids = threads_of(child);
        ids.retain(|id| done.insert(*id));
        for id in &ids {
            // SAFETY: The calls take no pointers, and the new handle has no other owner.
            unsafe {
                if let Some(thread) = owned(OpenThread(THREAD_SUSPEND_RESUME, 0, *id)) {
                    let change = if is_paused { SuspendThread } else { ResumeThread };
                    change(thread.as_raw_handle());
                }
            }
        }
        if ids.is_empty() || !is_paused {
            return;
        }
    }
}

/// Returns the ids of a child's threads.
fn threads_of(child: &Child) -> Vec<u32> {
    let mut ids = Vec::new();
    let mut entry = THREADENTRY32 { dwSize: size_of::<THREADENTRY32>() as u32, ..<_>::default() };

    // SAFETY: The new handle has no other owner, and `entry` states its own size.
    unsafe {
        let Some(list) = owned(CreateToolhelp32Snapshot(TH32CS_SNAPTHREAD, 0)) else { return ids };
        let mut found = Thread32First(list.as_raw_handle(), &mut entry);
        while found != 0 {
            if entry.th32OwnerProcessID == child.id() {
                ids.push(entry.th32ThreadID);
            }
            found = Thread32Next(list.as_raw_handle(), &mut entry);
        }
    }
    ids
}

/// Makes the system kill all later children when this process ends. A paused child cannot notice that
/// end, and every child is paused while it is being started.
pub fn end_children_with_this_process() {
    static JOB: LazyLock<Option<OwnedHandle>> = LazyLock::new(|| {
        let mut limits = JOBOBJECT_EXTENDED_LIMIT_INFORMATION::default();
        limits.BasicLimitInformation.LimitFlags = JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE;
        let class = JobObjectExtendedLimitInformation;
        let len = size_of_val(&limits) as u32;

        // A child inherits the job of its parent at the moment of its creation.
        // SAFETY: The new handle has no other owner, and `limits` has the type of `class`.
        unsafe {
            let job = owned(CreateJobObjectW(null(), null()))?;
            SetInformationJobObject(job.as_raw_handle(), class, (&raw const limits).cast(), len);
            AssignProcessToJobObject(job.as_raw_handle(), GetCurrentProcess());
            Some(job)
        }
    });
    LazyLock::force(&JOB);
}

/// Takes over the handle that a system call has returned, unless the call has failed.
///
/// # Safety
///
/// The handle must have no other owner.
unsafe fn owned(handle: HANDLE) -> Option<OwnedHandle> {
    let is_open = !handle.is_null() && handle != INVALID_HANDLE_VALUE;
    // SAFETY: The handle is open, and the caller gives it up.
    is_open.then(|| unsafe { OwnedHandle::from_raw_handle(handle) })
}

/// Keeps Ctrl-C from reaching the child.
pub fn use_own_group(command: &mut Command) {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP);
}

/// Returns the processor time that this process has used. It advances in steps of about 16 ms.
pub fn process_time() -> Duration {
    let [mut start, mut end, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: The call writes only to the four times.
    unsafe { GetProcessTimes(GetCurrentProcess(), &mut start, &mut end, &mut kernel, &mut user) };
    duration_of(kernel) + duration_of(user)
}

/// Like [`process_time`], for the calling thread.
pub fn thread_time() -> Duration {
    let [mut start, mut end, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: The call writes only to the four times.
    unsafe { GetThreadTimes(GetCurrentThread(), &mut start, &mut end, &mut kernel, &mut user) };
    duration_of(kernel) + duration_of(user)
}

fn duration_of(time: FILETIME) -> Duration {
    let ticks = u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime);
    Duration::from_nanos(ticks * 100)
}
